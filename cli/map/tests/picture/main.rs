//! Tests the SVG and DOT files, the page's server, and the page in Chromium.

mod browser;
#[path = "../../../../tests/common/devtools.rs"]
mod devtools;
mod files;
mod graphs;
#[path = "../../../../tests/common/needs.rs"]
mod needs;
mod server;
