"""Uses a cell of two nodes through requests and through a generated client: clients.py URL TOKEN"""

import io
import sys

import requests
from generated import AuthenticatedClient
from generated.api.default import (
    add_object,
    delete_file,
    delete_object,
    get_file,
    get_object,
    list_objects,
    locate,
    post_file,
    put_file,
)
from generated.types import File

url, token = sys.argv[1:]
level = {"consistency": "all", "timeout": "60s"}

with requests.Session() as session:
    session.auth = ("anyone", token)
    name = f"{url}/v1/files/cell/a b"
    written = session.put(name, data=iter([b"one", b" two"]), params=level)
    assert (written.status_code, written.headers["Cellfs-Replicas"]) == (201, "2/2")
    # This client sends all of its body before it reads the refusal.
    refused = session.put(name, data=bytes(8 << 20), headers={"If-None-Match": "*"})
    assert refused.status_code == 412 and written.json()["etag"] in refused.json()["hint"]
    listing = session.get(f"{url}/v1/files/cell", params={"prefix": "a "}).json()
    assert [entry["name"] for entry in listing["entries"]] == ["a b"]
    session.post(name, params={"rename-to": "from/requests"}).raise_for_status()

with AuthenticatedClient(url, token) as client:
    three = File(io.BytesIO(b"three"))
    receipt = put_file.sync("cell", "x", subpath="y/z", client=client, body=three, **level)
    assert (receipt.path, receipt.replicas.durable) == ("x/y/z", 2)
    assert get_file.sync("cell", "x", subpath="y/z", client=client).payload.read() == b"three"
    assert len(locate.sync("cell", "x", subpath="y/z", client=client).holders) == 2
    post_file.sync("cell", "x", subpath="y/z", client=client, copy_to="from/generated")
    assert "not empty" in delete_file.sync("cell", "x", client=client).error
    assert delete_file.sync("cell", "x", client=client, recursive=True).replicas.reached

    stored = add_object.sync(client=client, body=File(io.BytesIO(b"four")), **level)
    assert [entry.name for entry in list_objects.sync(client=client).entries] == [stored.id]
    assert get_object.sync(stored.id, client=client).payload.read() == b"four"
    delete_object.sync(stored.id, client=client)
    assert get_object.sync_detailed(stored.id, client=client).status_code == 404
