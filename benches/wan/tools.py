"""Drives cellfs, Syncthing and rsync, each of which replicates a server's folder to a client."""

import copy
import json
import os
import shutil
import subprocess
import time
from abc import ABC, abstractmethod
from typing import Any
from xml.etree import ElementTree

from .sandbox import Host, MeasurementError, kill, wait_for


class Tool(ABC):
    """A replication tool on two hosts."""

    def __init__(self, program: str, server: Host, client: Host) -> None:
        self.program, self.server, self.client = program, server, client
        self.client_process: subprocess.Popen[bytes] | None = None

    @abstractmethod
    def start_server(self) -> None:
        """Starts the server, and waits until its folder is ready for files."""

    @abstractmethod
    def start_client(self) -> None:
        """Starts the client without waiting."""

    def stop_client(self) -> None:
        if self.client_process:
            self.client_process.terminate()
            self.client_process.wait(120)
            self.client_process = None

    def poll(self) -> None:
        """Keeps the client going. The benchmark calls this often while it waits."""
        if (process := self.client_process) and (code := process.poll()) is not None:
            raise MeasurementError(f"the client exited with code {code}")

    def announce_change(self) -> None:
        """Tells a tool without a watcher that the server's folder has changed."""

    def commit(self) -> None:
        """Makes a version of the server's folder, if the tool keeps a history."""

    def scan(self) -> None:
        """Waits until the server has read and hashed its folder."""

    def seed_client(self) -> None:
        """Shortens a preparation by copying the folder to the client directly, if the tool allows that."""
        shutil.copytree(self.server.folder, self.client.folder, dirs_exist_ok=True)

    def is_idle(self) -> bool:
        """Tells whether the tool has no work left that the client's folder does not show."""
        return True

    def is_downloading(self) -> bool:
        """Tells whether the client lists files whose content has not arrived."""
        return False


class Cellfs(Tool):
    """Two nodes with default settings."""

    ticket = ""
    client_flags: tuple[str, ...] = ()

    def run(self, host: Host, *words: str) -> str:
        return host.run(self.program, *words, "--state", host.state)

    def mount(self, host: Host, *flags: str) -> subprocess.Popen[bytes]:
        return host.spawn(self.program, "mount", host.folder, "--foreground", "--state", host.state, "--name", host.name, *flags)

    def start_server(self) -> None:
        self.mount(self.server)
        wait_for(lambda: os.path.ismount(self.server.folder), "the server to mount its folder", 120)
        self.ticket = self.run(self.server, "invite")

    def start_client(self) -> None:
        self.client_process = self.mount(self.client, *self.client_flags, *(["--join", self.ticket] if self.ticket else []))

    def use_media_rule(self) -> None:
        self.run(self.server, "volume", "create", "cell", "--media")

    def drop_used_ticket(self) -> None:
        # A node mounts its folder once it is a member. A node that ends earlier needs the ticket again.
        if os.path.ismount(self.client.folder):
            self.ticket = ""

    def stop_client(self) -> None:
        self.drop_used_ticket()
        super().stop_client()

    def kill_client(self) -> None:
        self.drop_used_ticket()
        if self.client_process:
            kill(self.client_process)
            self.client.unmount()
            self.client_process = None

    def commit(self) -> None:
        self.run(self.server, "sync", "--level", "1", "--timeout", "10min")

    def scan(self) -> None:
        self.commit()

    def seed_client(self) -> None:
        """Does nothing, because the mount would hide the copy."""

    def is_downloading(self) -> bool:
        transfer = json.loads(self.run(self.client, "status", "--json")).get("transfer") or {}
        return any(transfer.get(field) for field in ("files", "waiting", "bytes_left"))


SYNCTHING_OPTIONS = {
    "listenAddress": "tcp://:22000",
    "setLowPriority": "false",
    # The rest turns off the services that Syncthing looks for outside of the link.
    "announceLANAddresses": "false",
    "autoUpgradeIntervalH": "0",
    "crashReportingEnabled": "false",
    "globalAnnounceEnabled": "false",
    "localAnnounceEnabled": "false",
    "natEnabled": "false",
    "relaysEnabled": "false",
    "startBrowser": "false",
    "stunKeepaliveStartS": "0",
    "urAccepted": "-1",
}


def find_element(parent: ElementTree.Element, path: str) -> ElementTree.Element:
    element = parent.find(path)
    if element is None:
        raise MeasurementError(f"Syncthing's config.xml has no {path}")
    return element


def remove_elements(parent: ElementTree.Element, tag: str) -> None:
    for element in parent.findall(tag):
        parent.remove(element)


class Syncthing(Tool):
    """Syncthing 2 over TCP, with compression of all data, and a watcher delay of 1 s instead of 10 s."""

    def configure(self) -> None:
        configs = {}
        for host in self.server, self.client:
            host.run(self.program, "generate", f"--home={host.state}")
            configs[host] = ElementTree.parse(host.state / "config.xml").getroot()
        ids = {host: find_element(config, "device").attrib["id"] for host, config in configs.items()}
        for host, config in configs.items():
            remove_elements(config, "folder")
            remove_elements(config, "device")
            folder = copy.deepcopy(find_element(config, "defaults/folder"))
            folder.attrib.update(id="bench", path=str(host.folder), fsWatcherDelayS="1")
            remove_elements(folder, "device")
            config.append(folder)
            for member, member_id in ids.items():
                ElementTree.SubElement(folder, "device", id=member_id)
                device = ElementTree.SubElement(config, "device", id=member_id, name=member.name, compression="always")
                is_dialed = host is self.client and member is self.server
                ElementTree.SubElement(device, "address").text = f"tcp://{member.address}:22000" if is_dialed else "dynamic"
            find_element(config, "gui/apikey").text = "bench"
            find_element(config, "gui/address").text = "127.0.0.1:8384"
            options = find_element(config, "options")
            for name, value in SYNCTHING_OPTIONS.items():
                remove_elements(options, name)
                ElementTree.SubElement(options, name).text = value
            ElementTree.ElementTree(config).write(host.state / "config.xml")

    def serve(self, host: Host) -> subprocess.Popen[bytes]:
        return host.spawn(self.program, "serve", f"--home={host.state}", "--no-browser", "--no-restart")

    def call_api(self, host: Host, method: str, path: str) -> Any:
        # The retries cover the start, during which the port is closed or the folder is not running yet.
        retry = "--retry", 60, "--retry-delay", 1, "--retry-all-errors"
        url = f"http://127.0.0.1:8384/rest/{path}?folder=bench"
        return json.loads(host.run("curl", "-sSf", "--noproxy", "*", *retry, "-X", method, "-H", "X-API-Key: bench", url) or "null")

    def start_server(self) -> None:
        self.configure()
        self.serve(self.server)
        self.scan()

    def start_client(self) -> None:
        self.client_process = self.serve(self.client)

    def scan(self) -> None:
        self.call_api(self.server, "POST", "db/scan")

    def is_idle(self) -> bool:
        folders = (self.call_api(host, "GET", "db/status") for host in (self.server, self.client))
        return all(folder["state"] == "idle" and not folder["needTotalItems"] for folder in folders)


class Rsync(Tool):
    """The client pulls from a daemon at once after a change or a failure, one run at a time."""

    is_started = False
    is_due = False

    def start_server(self) -> None:
        config = self.server.home / "rsyncd.conf"
        settings = ["use chroot = no", "uid = 0", "gid = 0", "reverse lookup = no", f"log file = {self.server.sandbox.logs}/server.log"]
        config.write_text("\n".join([*settings, "[bench]", f"path = {self.server.folder}", ""]))
        self.server.spawn(self.program, "--daemon", "--no-detach", f"--config={config}")
        wait_for(lambda: self.server.run("ss", "-Hltn", "sport = 873"), "the rsync daemon to listen", 30)

    def start_client(self) -> None:
        self.is_started = True
        self.announce_change()

    def stop_client(self) -> None:
        self.is_started = False
        super().stop_client()

    def announce_change(self) -> None:
        self.is_due = True
        self.poll()

    def poll(self) -> None:
        if self.client_process:
            if self.client_process.poll() is None:
                return
            if self.client_process.returncode:
                self.is_due = True
                time.sleep(1)
            self.client_process = None
        if self.is_started and self.is_due:
            self.is_due = False
            # A window of -1 compares nanoseconds, so that rsync sees two edits within a second.
            flags = "-az", "--delete", "--modify-window=-1", "--timeout=60", "--partial-dir=.partial"
            self.client_process = self.client.spawn(self.program, *flags, f"rsync://{self.server.address}/bench/", self.client.folder)

    def is_idle(self) -> bool:
        self.poll()
        return self.client_process is None


TOOLS: dict[str, type[Tool]] = {"cellfs": Cellfs, "syncthing": Syncthing, "rsync": Rsync}
