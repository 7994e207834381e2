"""The application for `zhero run`. A thread serves the routes, so that the rig can use it like a web server."""

import os
import threading
import time
from socketserver import TCPServer, ThreadingMixIn
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer

from .gateway import wsgi_application
from .node import make_node
from .recording import record_up


class Server(ThreadingMixIn, WSGIServer):
    daemon_threads = True
    request_queue_size = 128

    def server_bind(self):
        TCPServer.server_bind(self)  # HTTPServer would also look the address up in the DNS
        self.server_name, self.server_port = self.server_address
        self.setup_environ()


class QuietHandler(WSGIRequestHandler):
    def log_message(self, *args):
        pass


def serve(node):
    while node.state != "running":
        time.sleep(0.05)
    host, port = os.environ["SHOP_ADDRESS"].split(":")
    server = Server((host, int(port)), QuietHandler)
    server.set_app(wsgi_application(node))
    record_up()
    server.serve_forever()


def node():
    worker_node = make_node()
    threading.Thread(target=serve, args=[worker_node], daemon=True).start()
    return worker_node
