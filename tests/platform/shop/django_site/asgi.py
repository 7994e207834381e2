import os

from django.core.asgi import get_asgi_application

import zhero.django

from ..recording import begin_process, record_up

os.environ["DJANGO_SETTINGS_MODULE"] = "shop.django_site.settings"
os.environ["ZHERO_NAME"] = begin_process()
application = zhero.django.asgi(get_asgi_application())
record_up()
