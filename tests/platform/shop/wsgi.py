"""The application for WSGI servers. The node starts on import and stops with the process, without any hook."""

from .gateway import wsgi_application
from .node import make_node
from .recording import record_up

node = make_node()
node.start()
application = wsgi_application(node)
record_up()
