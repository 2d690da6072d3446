"""Costly requests to the web page and to links."""

import base64
import html
import io
import os
import random
import re
import subprocess
import urllib.parse
import urllib.request
import zipfile

from api_cases import BATCH, batch, write_change
from nodes import KIB, MIB, Case, at_once

FORM = {"Content-Type": "application/x-www-form-urlencoded", "Sec-Fetch-Site": "same-origin"}
PAGES = "/-/" + "k" * 22 + "/"


class Browser:
    """The owner's session."""

    def __init__(self, node):
        self.node = node
        link = urllib.parse.urlsplit(node.cli("web", "--print").split()[0])
        welcome = node.request("GET", f"{link.path}?{link.query}").expect(200).body.decode()
        self.pages = "/-/" + re.search(r'action="\.\./([^/]+)/sign-in', welcome)[1] + "/"
        cookie = node.request("POST", self.pages + "sign-in", link.query, FORM).headers["set-cookie"]
        self.headers = FORM | {"Cookie": cookie.split(";")[0]}

    def get(self, page):
        return self.node.request("GET", self.pages + page, None, self.headers)

    def post(self, page, form):
        return self.node.request("POST", self.pages + page, form, self.headers)

    def abandon(self, page, count):
        self.node.abandon([self.node.begin("GET", self.pages + page, b"", self.headers) for _ in range(count)])


def shuffled_lines(seed, kinds, count):
    choose = random.Random(seed).randrange
    return b"".join(b"%x\n" % choose(kinds) for _ in range(count))


def spaced_changes(mark):
    return b"".join(b"%x%s\n" % (number, mark * (number % 2)) for number in range(500_000))


def compare_versions(old, new):
    def action(node):
        node.write("text", old())
        node.write("text", new())
        browser = Browser(node)
        page = re.search(r'href="(change\?[^"]+)"', browser.get("history?path=text").expect(200).body.decode())
        page = page[1].replace("&amp;", "&")
        browser.abandon(page, 30)
        browser.get(page).expect(200, "Changes by")

    return action


def find_link(browser, page, start):
    """Returns the first address on a page that begins with `start`."""
    found = re.search(f'(?:href|action)="({re.escape(start)}[^"]+)"', browser.get(page).expect(200).body.decode())
    return found[1].replace("&amp;", "&")


def undo_below_later_edits(build, count):
    """Each file needs a merge of three of its versions."""

    def action(first, second):
        first.write_all({f"text{n}": build(0) for n in range(count)})
        first.commit("all")
        second.write_all({f"text{n}": build(1) for n in range(count)})
        second.commit("all")
        browser = Browser(first)
        question = find_link(browser, "history", "undo?")
        first.write_all({f"text{n}": build(2) for n in range(count)})
        browser.abandon(question, 30)
        browser.get(question).expect(200, "text0")
        browser.abandon(question.replace("undo?", "change?"), 30)

    return action


def undo_many_files(node):
    node.request("POST", BATCH, batch(write_change(f"wide/{n:0200}") for n in range(5000))).expect(200)
    browser = Browser(node)
    question = find_link(browser, "history", "undo?")
    browser.abandon(question, 200)
    browser.abandon(question.replace("undo?", "change?"), 200)
    browser.post(find_link(browser, question, "undo?"), "").expect(303)
    assert not (node.folder / "wide").exists()


def compare_conflicts(first, second):
    first.write("text", b"base\n")
    first.commit("all")
    second.cli("node", "pause")
    first.write("text", b"\n" * 4 * MIB)
    second.write("text", b"a\n" * 2 * MIB)
    second.cli("node", "resume")
    first.commit("all")
    second.commit("all")
    browser = Browser(first)
    browser.abandon("conflicts", 30)
    browser.get("conflicts").expect(200, "Keep this version")


def preview(name, build, page="files", count=100):
    def action(node):
        node.write(name, build())
        browser = Browser(node)
        browser.abandon(f"{page}?path={name}", count)
        assert browser.get(f"{page}?path={name}").status < 500

    return action


def embed_pictures(node):
    node.write_all({"p.png": bytes(4 * MIB), "a.md": b"![](p.png)" * 20_000})
    browser = Browser(node)
    browser.abandon("markdown?path=a.md", 100)
    browser.get("markdown?path=a.md").expect(200, "data:image/png")


def ask_of_many_files(page, count, files=5000):
    def action(node):
        node.request("POST", BATCH, batch(write_change(f"wide/{n:0200}") for n in range(files))).expect(200)
        browser = Browser(node)
        browser.abandon(page, count)
        browser.get("files?path=wide").expect(200)

    return action


def archive_a_tree(node):
    """The heap must not grow by an encoder for each file, as it does once small blocks lie between the freed ones."""
    paths = [f"src/components/package{n // 10}/some_module_name_{n}.js" for n in range(5000)]
    node.request("POST", BATCH, batch({"op": "write", "path": path, "text": path * 4} for path in paths)).expect(200)
    link = node.cli("share", node.folder / "src").strip()
    before = node.count_data_bytes()
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(link) as answer:
        assert len(zipfile.ZipFile(io.BytesIO(answer.read())).namelist()) > len(paths)
    assert node.count_data_bytes() < before + 48 * MIB, (before, node.count_data_bytes())


def archive_a_sparse_file(node):
    with open(node.folder / "sparse", "wb") as file:
        file.truncate(256 * MIB)
    node.write_all({f"{n}": os.urandom(4 * MIB) for n in range(4)})
    Browser(node).abandon("archive", 100)


def post_forms(page, build, status, count=1):
    def action(node):
        browser = Browser(node)
        form = build()
        for answer in at_once(count, lambda _: browser.post(page, form)):
            assert answer.status in (status, 429), answer

    return action


def edit_at_once(node):
    """Each edit has as many lines as a text can hold, and all but the first take a merge of some seconds."""
    original = shuffled_lines(0, 16, 128 * KIB)
    node.write("text", original)
    browser = Browser(node)
    form = browser.get("edit?path=text").expect(200).body.decode()
    action = html.unescape(re.search(r'action="(edit\?[^"]+)"', form)[1])

    def save(number):
        fields = {
            "original": base64.urlsafe_b64encode(original).rstrip(b"="),
            "text": shuffled_lines(number + 1, 16, 128 * KIB),
        }
        return browser.post(action, urllib.parse.urlencode(fields))

    statuses = {answer.status for answer in at_once(5, save)}
    assert statuses - {429} == {303}, statuses
    browser.post(action, "text=" + "a" * 3 * MIB).expect(400)


def sign_in_as_strangers(node):
    for answer in at_once(300, lambda _: node.request("POST", PAGES + "sign-in", b"a&" * 32 * KIB, FORM)):
        assert answer.status in (400, 403), answer


def draw_a_long_link(node):
    browser = Browser(node)
    browser.headers["Host"] = "a" * 60_000
    assert browser.post("phone", "").status < 500


def guess_passwords(node):
    line = [os.environ["CELLFS"], "share", "readme", "--volume", "cell", "--password", "--state", node.state]
    link = subprocess.run(line, input="secret\n", capture_output=True, text=True, check=True).stdout.split()[0]
    guess = {"Authorization": "Basic Zzp4" + "eHh4" * 15_000}
    answers = at_once(100, lambda _: node.request("GET", urllib.parse.urlsplit(link).path, None, guess))
    assert {answer.status for answer in answers} == {401, 429}


CASES = [
    Case(
        "difference_of_shuffled_lines",
        compare_versions(lambda: shuffled_lines(1, 4096, MIB - KIB), lambda: shuffled_lines(2, 4096, MIB - KIB)),
    ),
    Case("difference_of_spaced_changes", compare_versions(lambda: spaced_changes(b"x"), lambda: spaced_changes(b"y"))),
    Case("difference_of_empty_lines", compare_versions(lambda: b"\n" * 4 * MIB, lambda: b"\n\na\n" * MIB)),
    Case("difference_of_conflicts", compare_conflicts, nodes=2),
    Case(
        "undo_of_shuffled_lines",
        undo_below_later_edits(lambda version: shuffled_lines(version, 4096, 200 * KIB), 3),
        nodes=2,
    ),
    Case(
        "undo_of_many_merges",
        undo_below_later_edits(lambda version: b"%d\n%s%d\n" % (version > 0, b"line\n" * 100 * KIB, version > 1), 30),
        nodes=2,
    ),
    Case("undo_of_many_files", undo_many_files),
    Case("preview_of_markup", preview("a.txt", lambda: b'"' * 4 * MIB, count=300)),
    Case("preview_of_utf16", preview("a.txt", lambda: b"\xff\xfe" + b"\x00\xd8" * (2 * MIB - 1))),
    Case("preview_of_a_large_text", preview("a.txt", lambda: b"<" * 16 * MIB)),
    Case("preview_of_a_picture", preview("a.svg", lambda: b"<g>" * MIB)),
    Case("preview_of_a_video", preview("a.mp4", lambda: bytes(4 * MIB), "content", 300)),
    Case("markdown_nested", preview("a.md", lambda: b">" * 250 * KIB, "markdown")),
    Case(
        "markdown_with_references",
        preview("a.md", lambda: b"[a]: http://" + b"a" * 100_000 + b"\n\n" + b"[a]" * 50_000, "markdown"),
    ),
    Case("markdown_with_pictures", embed_pictures),
    Case("thumbnail_of_noise", preview("a.jpg", lambda: b"\xff\xd8" + os.urandom(60 * MIB), "thumbnail")),
    Case("searches_in_texts", ask_of_many_files("files?texts=on&q=absent", 200)),
    Case("searches", ask_of_many_files("files?q=" + "0" * 150 + "x", 200)),
    Case("sorted_listings", ask_of_many_files("files?path=wide&sort=size", 200)),
    Case("crowd_of_overviews", ask_of_many_files("overview", 400)),
    Case("histories", ask_of_many_files("history", 200)),
    Case("deleted_files", ask_of_many_files("deleted", 200)),
    Case("archives_of_many_files", ask_of_many_files("archive", 100, files=1500)),
    Case("archive_of_a_tree", archive_a_tree),
    Case("archives_of_large_files", archive_a_sparse_file),
    Case("selection_too_long", post_forms("selection", lambda: "pick=readme&" * 80_000, 400)),
    Case("forms_with_many_fields", post_forms("selection", lambda: "a&" * 500_000, 400, 60)),
    Case("form_too_long", post_forms("selection", lambda: "a" * 2 * MIB, 400)),
    Case("edits_of_one_text", edit_at_once),
    Case("forms_of_strangers", sign_in_as_strangers),
    Case("qr_code_of_a_long_link", draw_a_long_link),
    Case("long_passwords", guess_passwords),
]
