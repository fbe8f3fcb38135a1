//! The `/metrics` page. The controllers' work queues have the names of upstream's, by which dashboards select them.

use daemon::metrics::Page;

/// Renders all metrics in the Prometheus text format.
pub fn render() -> String {
    let mut page = Page::default();
    controller::metrics::write(&mut page);
    client::metrics::finish(page)
}
