//! Divides a list into numbered pages.

use std::ops::Range;

use askama::Template;

use crate::format;

/// The number of rows on one page.
const PAGE_ROWS: usize = 50;

/// The rows of one page. It renders as a card's footer.
#[derive(Template)]
#[template(path = "orderer/pager.html")]
pub(super) struct Pager {
    pub(super) rows: Range<usize>,
    total: usize,
    previous: Option<String>,
    next: Option<String>,
}

impl Pager {
    /// Selects the existing page that is nearest to `page`, which counts from 1. Links go to `path`
    /// with `parameters`.
    pub(super) fn new(total: usize, page: usize, path: &str, parameters: &[(&str, &str)]) -> Self {
        let last = total.div_ceil(PAGE_ROWS).max(1);
        let page = page.clamp(1, last);
        let url =
            |page: usize| format::url(path, &[parameters, &[("page", &page.to_string())]].concat());
        Self {
            rows: (page - 1) * PAGE_ROWS..total.min(page * PAGE_ROWS),
            total,
            previous: (page > 1).then(|| url(page - 1)),
            next: (page < last).then(|| url(page + 1)),
        }
    }
}
