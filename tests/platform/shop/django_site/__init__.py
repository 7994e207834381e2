"""A Django project that uses Django's own tasks with `zhero.django.Backend`."""
