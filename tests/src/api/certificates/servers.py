"""Serves a validating webhook for each NAME.pem of the working directory, until standard input ends.

Prints the ports by name as one line of JSON. The name of the reviewed object selects the manner of the answer. Like
every server on Python's ssl module, these close their connections without a TLS alert.
"""

import gzip
import json
import ssl
import sys
import threading
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import ThreadingTCPServer

ports = {}
asked = set()


def reply(*fields, status="200 OK", body=b""):
    return "\r\n".join([f"HTTP/1.1 {status}", "Connection: close", *fields, "", ""]).encode() + body


def answer(request, path, headers):
    verdict = {"uid": request["uid"], "allowed": True}
    body = json.dumps({"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": verdict}).encode()
    length = f"Content-Length: {len(body)}"
    is_first = request["uid"] not in asked
    asked.add(request["uid"])

    def moved(location):
        return reply(f"Location: {location}", "Content-Length: 0", status="307 Moved")

    match request["name"]:
        case "closed":
            return reply(body=body)
        case "old":
            return b"HTTP/1.0 200\nServer: old\n\n" + body
        case "short":
            return reply(length + "0", body=body)
        case "chunked":
            chunks = b"%x;a=b\r\n%b\r\n0\r\nX-End: 1\r\n\r\n" % (len(body), body)
            return reply("Transfer-Encoding: chunked", body=chunks)
        case "gzip":
            assert "gzip" in headers["Accept-Encoding"]
            return reply("Content-Encoding: gzip", body=gzip.compress(body))
        case "interim":
            return b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 103 Early Hints\r\n\r\n" + reply(length, body=body)
        case "odd-fields":
            return reply("X-Spaced : 1", "X-Folded: 1", " 2", "X-Text: ä", length, length, body=body)
        case "many-fields":
            return reply(*(f"X-{number}: 1" for number in range(200)), length, body=body)
        case "case-sensitive":
            assert "Content-Length" in headers.keys()
        case "busy" if is_first:
            return reply("Retry-After: 0", status="429 Busy")
        case "moved" if path != "/there":
            return moved("there")
        case "moved-away" if path != "/there":
            return moved(f"https://127.0.0.1:{ports['for-servers']}/there")
        case "moved-to-stranger":
            return moved(f"https://127.0.0.1:{ports['foreign']}/")
        case "circle":
            return moved("/")
    return reply(length, body=body)


class Webhook(BaseHTTPRequestHandler):
    def do_POST(self):
        review = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.wfile.write(answer(review["request"], self.path, self.headers))


class Server(ThreadingTCPServer):
    daemon_threads = True

    def __init__(self, identity):
        super().__init__(("127.0.0.1", 0), Webhook)
        self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.tls.set_ciphers("DEFAULT@SECLEVEL=0")
        self.tls.load_cert_chain(identity)
        if len(ports) % 2:
            self.tls.maximum_version = ssl.TLSVersion.TLSv1_2

    def finish_request(self, connection, address):
        try:
            with self.tls.wrap_socket(connection, server_side=True) as secured:
                super().finish_request(secured, address)
        except OSError:
            pass  # Many of the certificates are meant to be refused.


for file in sorted(Path().glob("*.pem")):
    server = Server(file)
    ports[file.stem] = server.server_address[1]
    threading.Thread(target=server.serve_forever, daemon=True).start()
print(json.dumps(ports), flush=True)
sys.stdin.read()
