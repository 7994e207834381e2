import os

SECRET_KEY = "only for tests"
ALLOWED_HOSTS = ["*"]
ROOT_URLCONF = "shop.celery_site.urls"
USE_TZ = True

CELERY_BROKER_URL = "zhero://"
CELERY_WORKER_CONCURRENCY = 3
CELERY_TASK_ACKS_LATE = "SHOP_ACKS_LATE" in os.environ
CELERY_BEAT_SCHEDULE = {"tick": {"task": "shop.celery_site.tasks.tick", "schedule": 1.0}}
