// Exchange the token for a cookie. A link carries the token in its fragment, which reaches no server or access log.

const form = document.querySelector("#login");

async function logIn(token) {
  const headers = { Authorization: `Bearer ${token}` };
  const response = await fetch("login", { method: "POST", headers }).catch(() => null);
  if (response?.ok) location.reload();
  else document.querySelector("#problem").textContent = response?.status === 403 ? "Wrong token." : "Login failed.";
}

function readLink() {
  if (!location.hash.startsWith("#token=")) return;
  const token = location.hash.slice("#token=".length);
  history.replaceState(null, "", location.pathname);
  if (form) logIn(token);
}

form?.addEventListener("submit", (event) => {
  event.preventDefault();
  logIn(form.querySelector("input").value.trim());
});
addEventListener("hashchange", readLink);
readLink();
