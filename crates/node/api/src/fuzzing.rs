//! Exposes authentication and the console's transport to the fuzz targets in `fuzz/`.

use std::net::Ipv4Addr;
use std::sync::Arc;

use axum::{Extension, Router};
use quorate_identity::HmacKey;
use quorate_runtime::Shutdown;
use quorate_storage::Store;

use crate::access::Connection;
use crate::dispatcher::ServerState;
use crate::logins::Logins;
pub use crate::oidc::fuzzing::{bearer_user, id_token_user, oidc, provider_pages};
use crate::{ConsoleHost, NodeOperations, RpcOptions, new_dispatcher};

/// Returns `pages` as the web port serves them to one connection. `key` authenticates the login
/// sessions, which cannot be revoked.
pub fn console(
    pages: Router,
    node: Arc<dyn NodeOperations>,
    options: RpcOptions,
    store: Store,
    key: HmacKey,
) -> Router {
    let logins = Logins {
        key,
        users: options.users.clone(),
        oidc: options.oidc.clone(),
        store,
        is_read_only: true,
        clock: options.clock.clone(),
        entropy: options.entropy.clone(),
    };
    let server =
        ServerState { dispatcher: new_dispatcher(node, options), shutdown: Shutdown::new() };
    let host = ConsoleHost::new(pages);
    host.connect(logins, None, Arc::clone(&server.dispatcher), server.shutdown.clone());
    let known = server.dispatcher.known_logins.clone();
    let connection = Connection::new((Ipv4Addr::LOCALHOST, 1).into(), known);
    host.routes(Some(server)).layer(Extension(connection))
}
