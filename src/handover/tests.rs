//! Tests of how a pass ends.

use super::rules::PassEnd;

#[test]
fn a_pass_is_complete_only_if_it_found_nothing_and_met_no_obstacle() {
    assert_eq!(PassEnd::judge(0, false, []), PassEnd::Complete);
    assert_eq!(PassEnd::judge(3, true, []), PassEnd::Cleared);
    assert_eq!(PassEnd::judge(3, true, [false]), PassEnd::Advanced);
    assert_eq!(PassEnd::judge(0, false, [true, true]), PassEnd::Delayed);
    assert_eq!(PassEnd::judge(3, false, [true, false]), PassEnd::Refused);
}
