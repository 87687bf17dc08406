//! Tests two instances of the network services on one database, over HTTP.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    reason = "this crate contains only tests and their helpers"
)]

/// Declares a test for each database engine. Each function takes a `support::Database`.
macro_rules! on_both_engines {
    ($($test:ident),* $(,)?) => {
        mod sqlite {
            $(#[tokio::test]
            async fn $test() {
                super::$test(crate::support::Database::sqlite()).await;
            })*
        }
        mod postgres {
            $(#[tokio::test]
            #[ignore = "full tier: needs a PostgreSQL server of its own for each scenario"]
            async fn $test() {
                super::$test(crate::support::Database::postgres()).await;
            })*
        }
    };
}

mod doorman;
mod key_successions;
mod map;
mod rollback;
mod server;
mod signers;
mod support;
