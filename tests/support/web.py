"""A visitor's request to a web application."""

import json
from contextlib import closing
from http.client import HTTPConnection

REQUEST_TIMEOUT_S = 10


def request(address, method, path, body=None):
    """The status and the text of the answer."""
    with closing(HTTPConnection(address, timeout=REQUEST_TIMEOUT_S)) as connection:
        connection.request(method, path, body and json.dumps(body), {"Content-Type": "application/json"})
        response = connection.getresponse()
        return response.status, response.read().decode()
