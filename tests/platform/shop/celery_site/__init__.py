"""A Django project whose tasks are written for Celery."""
