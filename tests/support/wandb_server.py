"""Just enough of a Weights & Biases server for the real client, on loopback."""

import gzip
import json
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread
from typing import Any


class WandbServer(ThreadingHTTPServer):
    """Accepts any key and any run.

    Attributes:
        streamed: what runs have sent to their file streams: metrics, the mark of a preemption, and the exit code.
        configs: the configurations that runs have sent.
        failures: the HTTP status with which to answer all requests that contain a text, by that text.
    """

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.streamed: list[dict[str, Any]] = []
        self.configs: list[dict[str, Any]] = []
        self.failures: dict[str, int] = {}

    def reported(self, key: str) -> list[object]:
        return [message[key] for message in self.streamed if key in message]


class _Handler(BaseHTTPRequestHandler):
    server: WandbServer

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        if self.headers["Content-Encoding"] == "gzip":
            body = gzip.decompress(body)

        status = next((status for text, status in self.server.failures.items() if text.encode() in body), 200)
        data = {}
        if self.path.endswith("file_stream"):
            self.server.streamed.append(json.loads(body))
        elif self.path.endswith("graphql") and status == 200:
            request = json.loads(body)
            data = _answer(request)
            if config := (request.get("variables") or {}).get("config"):
                self.server.configs.append(json.loads(config))

        answer = json.dumps({"data": data}).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(answer)))
        self.end_headers()
        self.wfile.write(answer)

    def log_message(self, format: str, *args: object) -> None:
        pass


def _answer(request: dict[str, Any]) -> dict[str, Any]:
    query = request["query"]
    if "upsertBucket" in query:
        name = request["variables"].get("name")
        project = {"id": "p", "name": "p", "entity": {"id": "e", "name": "e"}}
        return {"upsertBucket": {"bucket": {"id": "b", "name": name, "displayName": name, "project": project}}}
    if "createRunFiles" in query:
        return {"createRunFiles": {"runID": "b", "uploadHeaders": [], "files": []}}
    if "viewer" in query:
        return {"viewer": {"id": "u", "entity": "e", "username": "e", "flags": "{}", "teams": {"edges": []}}}
    return {}


@contextmanager
def serve_wandb() -> Iterator[WandbServer]:
    with WandbServer() as server:
        Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()


def logged_in_at(port: int) -> dict[str, str]:
    """Return the environment of a user with a made-up key, whose W&B client talks to nothing but a loopback port."""
    return {
        "WANDB_BASE_URL": f"http://127.0.0.1:{port}",
        "WANDB_API_KEY": "0" * 40,
        "WANDB_ERROR_REPORTING": "false",
        "WANDB_SILENT": "true",
    }
