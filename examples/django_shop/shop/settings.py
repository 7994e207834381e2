"""Minimal Django settings, with zhero as the task backend."""

SECRET_KEY = "an example has no secrets"
ALLOWED_HOSTS = ["localhost", "127.0.0.1"]
INSTALLED_APPS = ["shop", "zhero.django.outbox"]  # The backend loads the tasks.py of each application.
ROOT_URLCONF = "shop.urls"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
DATABASES = {
    "default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db", "OPTIONS": {"transaction_mode": "IMMEDIATE"}}
}
TASKS = {
    "default": {
        "BACKEND": "zhero.django.Backend",
        "OPTIONS": {"outbox": True, "TASKS": {"shop.tasks.send_receipt": {"retries": 5}}},
    }
}
