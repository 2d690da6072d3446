//! The services of this crate in a cell with one member, for unit tests. No job of theirs runs.

use std::sync::Arc;

use cellfs_cell::test_kit::TestCellServices;

use crate::promises::book::PromiseBook;
use crate::wiring::ContentServices;

pub(crate) struct TestContentServices {
    pub(crate) content: ContentServices,
    pub(crate) cell: TestCellServices,
}

impl TestContentServices {
    pub(crate) async fn new() -> Self {
        let cell = TestCellServices::new().await;
        let promise_book = PromiseBook::open(PromiseBook::path_in(&cell.options.state)).unwrap();
        Self {
            content: ContentServices::new(&cell, Arc::new(promise_book)),
            cell,
        }
    }
}
