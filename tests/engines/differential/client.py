"""An HTTP client that sends the same request to an engine or to the proxy."""

import contextlib
import dataclasses
import http.client
import json

TIMEOUT_SECONDS = 120


@dataclasses.dataclass
class Request:
    """A request. Its body is sent as JSON, unless it consists of bytes."""

    method: str
    path: str
    body: dict | bytes | None = None
    headers: dict = dataclasses.field(default_factory=dict)
    # Distinguishes the requests for one path in the output.
    label: str = ""
    # If false, the engine must accept the request, so that the test doesn't compare two errors by mistake.
    may_fail: bool = False

    def __str__(self):
        return f"{self.method} {self.path} {self.label}".strip()


@dataclasses.dataclass
class Response:
    """A complete response."""

    status: int
    headers: http.client.HTTPMessage
    text: str

    def json(self):
        """Parses the body of a response that must be successful."""
        assert self.status == 200, f"status {self.status}: {self.text:.200}"
        return json.loads(self.text)

    def error_code(self):
        """Returns the code of an error in OpenAI's format, or None for any other body."""
        try:
            return json.loads(self.text)["error"]["code"]
        except (ValueError, KeyError, TypeError):
            return None


@dataclasses.dataclass
class Client:
    """A client of one server, with an optional API key."""

    url: str
    key: str | None = None

    @contextlib.contextmanager
    def begin(self, request):
        """Sends a request and yields its connection, which is closed at the end of the block."""
        headers = dict(request.headers)
        # Browsers send no key with a preflight request.
        if self.key and request.method != "OPTIONS":
            headers["authorization"] = f"Bearer {self.key}"
        body = request.body
        if isinstance(body, dict):
            body = json.dumps(body).encode()
        if body is not None:
            headers["content-type"] = "application/json"
        connection = http.client.HTTPConnection(self.url.removeprefix("http://"), timeout=TIMEOUT_SECONDS)
        with contextlib.closing(connection):
            connection.request(request.method, request.path, body, headers)
            yield connection

    def send(self, request):
        """Sends a request and reads the whole response."""
        with self.begin(request) as connection:
            response = connection.getresponse()
            return Response(response.status, response.headers, response.read().decode())

    def get(self, path):
        """Reads a page."""
        return self.send(Request("GET", path))
