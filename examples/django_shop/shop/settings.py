"""Minimal Django settings, with zhero as the task backend."""

SECRET_KEY = "an example has no secrets"
ALLOWED_HOSTS = ["localhost", "127.0.0.1"]
INSTALLED_APPS = ["shop"]  # The backend loads the tasks.py of each application.
ROOT_URLCONF = "shop.urls"
TASKS = {
    "default": {"BACKEND": "zhero.django.Backend", "OPTIONS": {"TASKS": {"shop.tasks.send_receipt": {"retries": 5}}}}
}
