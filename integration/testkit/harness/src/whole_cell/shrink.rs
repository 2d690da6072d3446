//! Shortens a failing list of steps by replaying it with steps removed.

/// Removes ever smaller runs of steps while the list still fails and `has_time` holds.
pub fn shorten<T: Clone>(
    mut steps: Vec<T>,
    mut fails: impl FnMut(&[T]) -> bool,
    has_time: impl Fn() -> bool,
) -> Vec<T> {
    let mut run = steps.len().div_ceil(3);
    while run > 0 {
        // Later steps go first, because the first steps build the cell that all others need.
        let mut end = steps.len();
        while end > 0 && has_time() {
            let start = end.saturating_sub(run);
            let candidate = [&steps[..start], &steps[end..]].concat();
            if fails(&candidate) {
                steps = candidate;
            }
            end = start;
        }
        run /= 2;
    }
    steps
}
