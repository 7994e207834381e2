SECRET_KEY = "only for tests"
ALLOWED_HOSTS = ["*"]
ROOT_URLCONF = "shop.django_site.urls"
TASKS = {"default": {"BACKEND": "zhero.django.Backend"}}
USE_TZ = True
