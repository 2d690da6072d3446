//! The steps that give a file to a guest.

use std::time::Duration;

use super::files::{commit, create_content, delete};
use super::{Step, StepResult, require, violate};
use crate::whole_cell::cell::Cell;
use crate::whole_cell::checks::settle;
use crate::whole_cell::ledger::Node;

/// A process that writes a name again within two seconds of its removal has saved the file.
const LONGER_THAN_A_SAVE: Duration = Duration::from_millis(2500);

/// Makes a link to a file. Returns the link's name and its route.
fn share(cell: &Cell, node: Node, path: &str) -> StepResult<(String, String)> {
    require(cell.folder(node).exists(path))?;
    let made = cell.run(node, &["share", &cell.argument(node, path), "--json"]);
    made.accept()?;
    let link = made.json();
    let name = link["name"].as_str().expect("a name");
    let url = link["url"].as_str().expect("a link");
    let route = &url[url.find("/-/").expect("a route")..];
    Ok((name.to_owned(), route.to_owned()))
}

/// Makes a link to a file. The link must show the present version and no other, until it is revoked.
pub(super) fn share_and_revoke(cell: &mut Cell, step: &Step) -> StepResult {
    let node = step.node(0);
    let path = step.word(1);
    let (name, route) = &share(cell, node, path)?;

    let own_route = format!("/v1/files/cell/{path}");
    let before = cell.call_http(node, "HEAD", &own_route, b"")?.accept()?;
    let shown = cell.call_http(node, "HEAD", route, b"")?.accept()?;
    let after = cell.call_http(node, "HEAD", &own_route, b"")?.accept()?;
    if before == after && shown != before {
        return violate(
            "a link shows another version",
            format!("{path}: {shown}, not {before}"),
        );
    }
    if cell
        .call_http(node, "HEAD", &format!("{route}?at=0s"), b"")?
        .is_ok()
    {
        return violate("a link shows the past", path.to_owned());
    }

    cell.run(node, &["token", "remove", name]).accept()?;
    if cell.call_http(node, "HEAD", route, b"")?.is_ok() {
        return violate("a revoked link works", path.to_owned());
    }
    Ok(())
}

/// Deletes the target of a link, and writes another file of that name. No node may show that file to the link's guest.
pub(super) fn delete_shared(cell: &mut Cell, step: &Step) -> StepResult {
    let node = step.node(0);
    let path = step.word(1);
    let (_, route) = share(cell, node, path)?;
    delete(cell, step)?;
    std::thread::sleep(LONGER_THAN_A_SAVE);
    let content = create_content(cell, "small");
    commit(cell, node, path, content)?;
    if step.word(2) == "settled" {
        settle(cell)?;
    }

    let bytes = cell.ledger.contents.bytes(content);
    for server in cell.running() {
        if cell.call_http(server, "GET", &route, b"")?.stdout == bytes {
            return violate("a link shows a later file", format!("n{server}: {path}"));
        }
    }
    Ok(())
}
