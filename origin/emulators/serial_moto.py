"""Runs moto on the loopback port that the argument names, and lets it handle one request at a time.

moto's own server shares objects between its threads without a lock. A request that replaces a part or an object closes
the file that another request may be reading, and that request then fails with status 500.
"""

import io
import sys
import threading
from collections.abc import Iterable
from wsgiref.types import StartResponse, WSGIApplication, WSGIEnvironment

from moto.moto_server.werkzeug_app import DomainDispatcherApplication, MotoRequestHandler, create_backend_app
from werkzeug.serving import run_simple
from werkzeug.wsgi import get_input_stream


def serialized(application: WSGIApplication) -> WSGIApplication:
    lock = threading.Lock()

    def handle(environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        # Tests pause clients in the middle of a request, so bodies are received and sent outside the lock.
        environ["wsgi.input"] = io.BytesIO(get_input_stream(environ).read())
        with lock:
            return application(environ, start_response)

    return handle


if __name__ == "__main__":
    moto = serialized(DomainDispatcherApplication(create_backend_app))
    run_simple("127.0.0.1", int(sys.argv[1]), moto, threaded=True, request_handler=MotoRequestHandler)
