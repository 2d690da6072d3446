"""Costly requests of git clients, and the same objects on the server of a mirror."""

import gzip
import json
import os
import socket
import subprocess

from nodes import KIB, MIB, Case, at_once, wait_until
from packs import (
    FETCH,
    FILE,
    LINK,
    PUSH,
    TREE,
    Pack,
    encode_push,
    find_main,
    pkt_line,
    push,
)

MAIN = "refs/heads/main"
TAKEN = f"ok {MAIN}"
ZEROS = bytes(MIB)
GZIP = {"Content-Encoding": "gzip"}


def huge_blob(mib):
    return lambda pack: pack.tree({b"huge": (FILE, pack.add("blob", *[ZEROS] * mib))})


def huge_delta(pack):
    return pack.tree({b"huge": (FILE, pack.repeat("blob", pack.add("blob", ZEROS), ZEROS, 300))})


def huge_delta_base(pack):
    """The commit has only the short blob, which is a delta of a huge one."""
    base = pack.repeat("blob", pack.add("blob", ZEROS), ZEROS, 400)
    short = pack.add("blob", b"\0")
    return pack.tree({b"short": (FILE, pack.add_delta(short, base, b"\x80\x80\x80\xc8\x01\x01\x90\x01"))})


def many_blobs(pack):
    base = pack.add("blob", ZEROS)
    return pack.tree({b"%d" % n: (FILE, pack.repeat("blob", base, ZEROS, 8, b"%d" % n)) for n in range(80)})


def one_blob_often(pack):
    blob = pack.add("blob", *[ZEROS] * 16)
    return pack.tree({b"%d" % n: (FILE, blob) for n in range(10_000)})


def one_text_often(attribute):
    def build(pack):
        blob = pack.add("blob", *[b"a" * MIB] * 8)
        rules = {b".gitattributes": (FILE, pack.add("blob", b"*.txt " + attribute))}
        return pack.tree(rules | {b"%d.txt" % n: (FILE, blob) for n in range(10_000)})

    return build


def delta_chain(pack):
    content = b"start\n"
    blob = pack.add("blob", content)
    for _ in range(20_000):
        blob = pack.repeat("blob", blob, content, 1, b"x")
        content += b"x"
    return pack.tree({b"end": (FILE, blob)})


def deep_tree(depth):
    def build(pack):
        tree = pack.files({b"f": b"x"})
        for _ in range(depth):
            tree = pack.tree({b"a": (TREE, tree)})
        return tree

    return build


def wide_tree(count):
    def build(pack):
        blob = pack.add("blob", b"x")
        return pack.tree({b"%d" % n: (FILE, blob) for n in range(count)})

    return build


def repeated_trees(levels, leaf=None):
    def build(pack):
        entry = (FILE, pack.add("blob", b"x")) if leaf is None else (TREE, pack.tree(leaf))
        for _ in range(levels):
            entry = (TREE, pack.tree({b"%d" % n: entry for n in range(10)}))
        return entry[1]

    return build


def with_rules(name, build, files=100):
    return lambda pack: pack.files({name: build()} | {b"a" * 200 + b"%d" % n: b"x" for n in range(files)})


def numbered(pattern, size):
    return b"".join(pattern % number for number in range(size // len(pattern % 99_999)))


def macro_chain():
    return b"".join(b"[attr]m%d m%d\n" % (n, n + 1) for n in range(40_000)) + b"* m0 large=1M\n"


def pointers(pack):
    text = b"version https://git-lfs.github.com/spec/v1\noid sha256:%064x\nsize 9223372036854775807\n"
    return pack.files({b"%d" % n: text % n for n in range(2000)})


def pushing(build, verdict, ref=MAIN):
    """Returns the action that pushes a commit with the tree of `build`, and then clones and writes."""

    def action(node):
        pack = Pack()
        commit = pack.commit(build(pack), [find_main(node)])
        push(node, pack, {ref: commit}).expect(200, verdict)

    return action


def pulling(build, verdict):
    def action(node):
        pack = Pack()
        commit = pack.commit(build(pack))
        server = node.state.parent / "server.git"
        subprocess.run(["git", "init", "-q", "--bare", "-b", "main", server], check=True)
        (server / "objects/pack/pack-a.pack").write_bytes(pack.encode())
        (server / "objects/pack/pack-a.idx").write_bytes(pack.encode_index())
        (server / MAIN).write_text(commit + "\n")
        with socket.create_server(("127.0.0.1", 0)) as listener:
            listener.settimeout(0.2)
            node.cli("mirror", "add", "--pull", f"git://127.0.0.1:{listener.getsockname()[1]}/server.git")

            def serve_and_look():
                try:
                    with listener.accept()[0] as client:
                        daemon = [
                            "git",
                            "daemon",
                            "--inetd",
                            "--export-all",
                            f"--base-path={server.parent}",
                            "--log-destination=none",
                        ]
                        subprocess.run(daemon, stdin=client, stdout=client, check=False)
                except TimeoutError:
                    return verdict.format(commit=commit) in json.dumps(json.loads(node.cli("mirror", "list", "--json")))
                return False

            wait_until(serve_and_look)

    return action


def push_a_huge_message(kind, ref):
    def action(node):
        pack = Pack()
        main = find_main(node)
        message = [b"a" * MIB] * 200
        name = pack.commit(pack.files({}), [main], message) if kind == "commit" else pack.tag(main, "commit", message)
        push(node, pack, {ref: name}).expect(200, "MiB")

    return action


def push_a_history(count, message=b"costly\n"):
    def action(node):
        pack = Pack()
        tree = pack.files({b"f": b"x"})
        commit = find_main(node)
        for _ in range(count):
            commit = pack.commit(tree, [commit], [message])
        push(node, pack, {MAIN: commit}).expect(200, TAKEN)

    return action


def push_many_parents(node):
    pack = Pack()
    tree = pack.files({b"f": b"x"})
    main = find_main(node)
    parents = [pack.commit(tree, [main], [b"%d\n" % number]) for number in range(5000)]
    push(node, pack, {MAIN: pack.commit(tree, parents)}).expect(200, TAKEN)


def push_nested_tags(node):
    pack = Pack()
    tag = pack.tag(find_main(node), "commit")
    for _ in range(10_000):
        tag = pack.tag(tag, "tag")
    push(node, pack, {"refs/tags/t": tag}).expect(200, "ok refs/tags/t")


def push_many_refs(node):
    main = find_main(node)
    push(node, Pack(), {f"refs/tags/{number}": main for number in range(3000)}).expect(200, "ok refs/tags/2999")


def push_too_many_refs(node):
    main = find_main(node)
    push(node, Pack(), {f"refs/tags/{number:0200}": main for number in range(60_000)}).expect(200, "too many refs")


def push_endless_commands(node):
    line = pkt_line(f"{'0' * 40} {find_main(node)} refs/tags/{'a' * 60_000}".encode())
    body = gzip.compress(line * 100) * 100
    node.request("POST", "/cell.git/git-receive-pack", body, PUSH | GZIP).expect(500, "git failed")


def abandon_a_push(node):
    pack = Pack()
    base = pack.add("blob", ZEROS)
    for number in range(20_000):
        delta = b"\x80\x80\x40\x82\x80\x80\x08" + b"\xf0\x00\x00\x10" * 16 + b"\x02" + number.to_bytes(2, "big")
        pack.add_delta(f"{number:040x}", base, delta)
    body = encode_push(node, pack, {"refs/tags/t": base})
    # git gets 5 s to remove its quarantine, and resolves deltas on up to 20 threads meanwhile.
    grace_cpu_s = 5 * min(os.cpu_count(), 20)
    node.abandon([node.begin("POST", "/cell.git/git-receive-pack", body, PUSH)], grace_cpu_s)


def send_fetches(count, size, statuses):
    def action(node):
        want = pkt_line(f"want {find_main(node)}\n".encode())
        body = gzip.compress(want * (size // len(want)) + b"0000" + pkt_line(b"done\n"))
        for answer in at_once(count, lambda _: node.request("POST", "/cell.git/git-upload-pack", body, FETCH | GZIP)):
            assert answer.status in statuses, answer

    return action


def abandon_an_archive(node):
    pushing(repeated_trees(9), "ok refs/heads/other", "refs/heads/other")(node)
    body = pkt_line(b"argument --format=tgz\n") + pkt_line(b"argument other\n") + b"0000"
    headers = {"Content-Type": "application/x-git-upload-archive-request"}
    node.abandon([node.begin("POST", "/cell.git/git-upload-archive", body, headers)])


def rename_huge_files(node):
    """The node compares the lines of the removed and the added files."""
    for names in (b"ab", b"cd"):
        files = {bytes([name]): numbered(b"%c" % name + b"%x\n", 4 * MIB) for name in names}
        pushing(lambda pack, files=files: pack.files(files), TAKEN)(node)


TOO_LARGE = "MiB"
TOO_MANY = "paths"
STARS = b"*a" * 40 + b"*b\n"

CASES = [
    Case("fetch_too_long", send_fetches(1, 64 * MIB, [400])),
    Case("fetches_of_the_greatest_length", send_fetches(32, 32 * MIB - KIB, [200, 429])),
    Case("archive_of_repeated_trees", abandon_an_archive),
    Case("push_with_endless_commands", push_endless_commands),
    Case("push_that_is_abandoned", abandon_a_push),
    Case("push_of_a_blob_that_fits", pushing(huge_blob(30), TAKEN)),
    Case("push_of_a_huge_blob", pushing(huge_blob(600), TOO_LARGE)),
    Case("push_of_a_huge_blob_to_a_branch", pushing(huge_blob(600), TOO_LARGE, "refs/heads/other")),
    Case("push_of_a_huge_delta", pushing(huge_delta, TOO_LARGE), True),
    Case("push_of_a_huge_delta_base", pushing(huge_delta_base, TOO_LARGE)),
    Case("push_of_many_blobs", pushing(many_blobs, TAKEN)),
    Case("push_of_one_blob_at_many_paths", pushing(one_blob_often, TAKEN)),
    Case("push_of_one_text_at_many_paths", pushing(one_text_often(b"text"), TAKEN)),
    Case("push_of_one_lfs_text_at_many_paths", pushing(one_text_often(b"filter=lfs"), TAKEN)),
    Case("push_of_texts_to_convert", pushing(one_text_often(b"working-tree-encoding=UTF-32"), "too much text")),
    Case("push_of_a_delta_chain", pushing(delta_chain, TAKEN)),
    Case("push_of_a_huge_commit", push_a_huge_message("commit", MAIN)),
    Case("push_of_a_huge_tag", push_a_huge_message("tag", "refs/tags/t")),
    Case("push_of_a_long_history", push_a_history(10_000)),
    Case("push_of_long_messages", push_a_history(600, b"a" * MIB)),
    Case("push_of_many_parents", push_many_parents),
    Case("push_of_nested_tags", push_nested_tags),
    Case("push_of_many_refs", push_many_refs),
    Case("push_of_too_many_refs", push_too_many_refs),
    Case("push_of_a_deep_tree", pushing(deep_tree(2000), TAKEN)),
    Case("push_of_a_deeper_tree", pushing(deep_tree(50_000), "ng ")),
    Case("push_of_the_widest_tree", pushing(wide_tree(87_000), TAKEN)),
    Case("push_of_a_wide_tree", pushing(wide_tree(400_000), TOO_MANY)),
    Case("push_of_repeated_trees", pushing(repeated_trees(9), TOO_MANY)),
    Case("push_of_repeated_empty_trees", pushing(repeated_trees(9, {}), TOO_MANY)),
    Case("push_of_a_long_name", pushing(lambda pack: pack.files({b"a" * 4000: b"x"}), "ng ")),
    Case(
        "push_of_a_long_link", pushing(lambda pack: pack.tree({b"l": (LINK, pack.add("blob", b"a" * 8 * MIB))}), MAIN)
    ),
    Case("push_of_renamed_files", rename_huge_files),
    Case("push_of_pointers", pushing(pointers, TAKEN)),
    Case("push_of_a_long_gitignore", pushing(with_rules(b".gitignore", lambda: b"b\n" * (MIB // 2), 10), TAKEN)),
    Case("push_of_a_huge_gitignore", pushing(with_rules(b".gitignore", lambda: b"b\n" * 12 * MIB), "too many lines")),
    Case(
        "push_of_a_gitignore_with_stars",
        pushing(with_rules(b".gitignore", lambda: STARS + b"**/" * 40 + b"b\n"), TAKEN),
    ),
    Case(
        "push_of_long_gitattributes",
        pushing(with_rules(b".gitattributes", lambda: numbered(b"*.%x large=1M\n", MIB)), TAKEN),
    ),
    Case(
        "push_of_huge_gitattributes",
        pushing(with_rules(b".gitattributes", lambda: b"b c\n" * 6 * MIB), "too many lines"),
    ),
    Case("push_of_gitattributes_with_macros", pushing(with_rules(b".gitattributes", macro_chain), TAKEN)),
    Case("push_of_a_long_cellfsignore", pushing(with_rules(b".cellfsignore", lambda: b"b\n" * (MIB // 2)), TAKEN)),
    Case(
        "push_of_huge_gitmodules",
        pushing(with_rules(b".gitmodules", lambda: numbered(b'[submodule "%x"]\n', 20 * MIB)), MAIN),
    ),
    Case("pull_of_a_blob_that_fits", pulling(huge_blob(30), "{commit}")),
    Case("pull_of_a_huge_blob", pulling(huge_blob(600), TOO_LARGE)),
    Case("pull_of_repeated_trees", pulling(repeated_trees(9), TOO_MANY)),
]
