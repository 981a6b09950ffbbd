"""Serves fixed documents over HTTPS on loopback, with a private CA, and can break off a body."""

import ssl
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer

from node.base.tls.directory import TlsDirectory


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        service = self.server
        service.requests.append(self.headers)
        body = service.documents[self.path.partition("?")[0]]
        is_redirect = isinstance(body, str)
        self.send_response(302 if is_redirect else 200)
        self.send_header(*(("Location", body) if is_redirect else ("Content-Length", len(body))))
        self.end_headers()
        if not is_redirect:
            is_broken = service.breaks.pop(0) if service.breaks else False
            self.wfile.write(body[: len(body) // 2] if is_broken else body)

    def log_message(self, *_arguments):
        pass


@contextmanager
def flaky_service(folder):
    """Yields a server with `url`, `ca_file`, `documents` by path, and the headers of `requests`.

    A document that is text is the target of a redirect. `breaks` says which bodies break off.
    """
    files = TlsDirectory(folder / "tls")
    files.initialize({1: ["127.0.0.1", "localhost"]})
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*files.node_files(1))
    with HTTPServer(("127.0.0.1", 0), _Handler) as service:
        service.socket = context.wrap_socket(service.socket, server_side=True)
        service.url, service.ca_file = f"https://127.0.0.1:{service.server_port}", files.ca_file
        service.documents, service.requests, service.breaks = {}, [], []
        thread = threading.Thread(target=service.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield service
        finally:
            service.shutdown()
            thread.join()
