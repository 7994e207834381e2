"""The WSGI application."""

import os

from django.core.wsgi import get_wsgi_application

import zhero.django

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "shop.settings")
application = zhero.django.wsgi(get_wsgi_application())
