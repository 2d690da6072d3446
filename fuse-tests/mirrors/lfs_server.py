"""git over HTTP with a git-lfs store that has peculiarities. Usage: lfs_server.py DIRECTORY PORT.

Every git-lfs request is redirected once, to another host name, which must not get the credentials. A batch has at most
two files. A link works only if it is not the first for its file. A file in `forbidden` gets 403. While `cut`
exists, a download states no length and ends early.
"""

import json
import os
import subprocess
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

TOP, PORT = sys.argv[1], int(sys.argv[2])
linked = set()


class Handler(BaseHTTPRequestHandler):
    def answer(self, code, body=b"", location=None):
        self.send_response(code)
        self.send_header("Content-Length", len(body))
        if location:
            self.send_header("Location", location)
        self.end_headers()
        self.wfile.write(body)

    def serve_batch(self, asked):
        if len(asked["objects"]) > 2:
            return self.answer(413)
        for entry in asked["objects"]:
            key = (asked["operation"], entry["oid"])
            age = "fresh" if key in linked else "expired"
            linked.add(key)
            if asked["operation"] == "download" or not os.path.exists(f"{TOP}/store/{entry['oid']}"):
                entry["actions"] = {asked["operation"]: {"href": f"http://127.0.0.1:{PORT}/lfs/{age}/{entry['oid']}"}}
        return self.answer(200, json.dumps(asked).encode())

    def serve_content(self, age, oid, body):
        if age == "expired" or os.path.exists(f"{TOP}/forbidden/{oid}"):
            return self.answer(403, b'{"message": "not for you"}')
        if not body and os.path.exists(f"{TOP}/cut"):
            return self.wfile.write(b"HTTP/1.0 200 OK\r\n\r\nthe start")
        with open(f"{TOP}/store/{oid}", "ab+") as file:
            file.write(body)
            file.seek(0)
            return self.answer(200, b"" if body else file.read())

    def serve(self):
        path, _, query = self.path.partition("?")
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if "/lfs/" not in path:
            variables = {
                "GIT_PROJECT_ROOT": TOP,
                "GIT_HTTP_EXPORT_ALL": "1",
                "REMOTE_USER": "anna",
                "PATH_INFO": path,
                "QUERY_STRING": query,
                "REQUEST_METHOD": self.command,
                "CONTENT_TYPE": self.headers.get("Content-Type", ""),
                "HTTP_CONTENT_ENCODING": self.headers.get("Content-Encoding", ""),
            }
            git = subprocess.run(
                ["git", "http-backend"], input=body, env=os.environ | variables, capture_output=True, check=False
            )
            return self.wfile.write(b"HTTP/1.0 200 OK\r\n" + git.stdout)
        if query != "moved":
            return self.answer(307, location=f"http://localhost:{PORT}{path}?moved")
        if "Authorization" in self.headers:
            return self.answer(400, b'{"message": "the credentials have leaked"}')
        if path.endswith("/batch"):
            return self.serve_batch(json.loads(body))
        return self.serve_content(*path.split("/")[-2:], body)

    do_GET = do_POST = do_PUT = serve


server = ThreadingHTTPServer(("127.0.0.1", PORT), Handler)
print("ready", flush=True)
server.serve_forever()
