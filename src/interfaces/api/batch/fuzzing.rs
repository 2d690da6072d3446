//! The entry for the fuzz target: the body of `POST /v1/batch/VOLUME`.

use cellfs_files::BATCH_CHANGES_MAX;
use cellfs_volume::fs::by_path::PathEdit;

use super::{BatchMeter, parse_batch};

/// Checks a body, and returns whether the parser has accepted it.
pub fn check(body: &[u8]) -> bool {
    let passes = BatchMeter::default().measure(body).is_ok();
    let mut meter = BatchMeter::default();
    let passes_in_pieces = body.chunks(7).all(|piece| meter.measure(piece).is_ok());
    assert_eq!(passes, passes_in_pieces);
    if !passes {
        return false;
    }

    let (changes, contents) = match parse_batch(body) {
        Ok(parsed) => parsed,
        Err(error) => {
            assert!(error.into_response().status().is_client_error());
            return false;
        }
    };
    assert!((1..=BATCH_CHANGES_MAX).contains(&changes.len()));
    let edits = changes.iter().map(|change| &change.edit);
    let writes = edits.filter(|edit| matches!(edit, PathEdit::Write(_)));
    let contents = Vec::from_iter(contents.0.flatten());
    assert_eq!(contents.len(), writes.count());
    assert!(contents.concat().len() <= body.len());
    true
}

/// Returns a batch for each operation.
pub fn seeds() -> Vec<Vec<u8>> {
    let changes = [
        r#"{"op":"write","path":"a/b","text":"\u00e4\n","if_none_match":"*"}"#,
        r#"{"op":"write","path":[97,255],"base64":"YQ==","if_match":"\"1\", W/\"2\""}"#,
        r#"{"op":"mkdir","path":"a"},{"op":"delete","path":"b","recursive":true}"#,
        r#"{"op":"rename","path":"a","to":"b","overwrite":false}"#,
        r#"{"op":"copy","path":"a","to":[98]}"#,
    ];
    let wrap = |change| format!(r#"{{"changes":[{change}]}}"#).into_bytes();
    changes.map(wrap).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeds_are_accepted() {
        assert!(seeds().iter().all(|seed| check(seed)));
    }
}
