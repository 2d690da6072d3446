//! Tests of the names in a log.

use std::collections::BTreeMap;

use super::use_current_name;

#[test]
fn a_log_prefers_the_current_name_to_the_recorded_one_and_both_to_the_id() {
    let names = BTreeMap::from([("1111111111aa".to_owned(), "renamed".to_owned())]);
    let shown = |recorded: &str, node| {
        let mut name = recorded.to_owned();
        use_current_name(&mut name, node, &names);
        name
    };
    assert_eq!(shown("old", "1111111111aa"), "renamed");
    assert_eq!(shown("old", "2222222222bb"), "old");
    assert_eq!(shown("", "2222222222bb"), "2222222222");
}
