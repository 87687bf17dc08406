//! The web consoles of the node, the orderer and the network services: server-rendered pages below `/console/`.
//!
//! The console stores nothing. A node's pages call the RPC API as the user who has logged in, so
//! the node enforces permissions and writes the audit log.
//!
//! A handler returns a `Page`, which holds one rendered template from `templates/`. Each console's
//! middleware then adds the navigation. All pages are in one directory and all links are relative,
//! so the console works below any path prefix. `assets/console.js` refreshes the elements that have
//! a `data-live` attribute. Embedded libraries are in `vendor/`.
//!
//! A *tone* is the CSS class that colours a status: `ok`, `info`, `warn`, `bad` or `neutral`.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `node` | A node's pages. `login` checks sessions and forms; `action` confirms actions. |
//! | `orderer` | An orderer's pages, which are read-only |
//! | `network_services` | The network operator's page, which is read-only |
//! | `page`, `site`, `format`, `parameters` | Frame and errors; assets and security headers; numbers and times; network parameters |
//!
//! Start reading at [`node::router`], and at `page` for what the consoles share.

mod format;
pub mod network_services;
pub mod node;
pub mod orderer;
mod page;
mod parameters;
mod site;
