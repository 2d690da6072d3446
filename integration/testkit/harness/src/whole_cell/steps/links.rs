//! The step that gives a file to a guest.

use super::{Step, StepResult, require, violate};
use crate::whole_cell::cell::Cell;

/// Makes a link to a file. The link must show the present version and no other, until it is revoked.
pub(super) fn share_and_revoke(cell: &mut Cell, step: &Step) -> StepResult {
    let node = step.node(0);
    let path = step.word(1);
    require(cell.folder(node).exists(path))?;
    let made = cell.run(node, &["share", &cell.argument(node, path), "--json"]);
    made.accept()?;
    let link = made.json();
    let url = link["url"].as_str().expect("a link");
    let route = &url[url.find("/-/").expect("a route")..];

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

    let name = link["name"].as_str().expect("a name");
    cell.run(node, &["token", "remove", name]).accept()?;
    if cell.call_http(node, "HEAD", route, b"")?.is_ok() {
        return violate("a revoked link works", path.to_owned());
    }
    Ok(())
}
