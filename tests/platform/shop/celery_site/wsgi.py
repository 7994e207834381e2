import os

from django.core.wsgi import get_wsgi_application

import zhero.django

from ..recording import begin_process, record_up

os.environ["DJANGO_SETTINGS_MODULE"] = "shop.celery_site.settings"
os.environ["ZHERO_NAME"] = begin_process()
application = zhero.django.wsgi(get_wsgi_application())
record_up()
