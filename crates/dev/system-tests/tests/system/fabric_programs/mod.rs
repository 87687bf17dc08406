//! Tests with Hyperledger Fabric's own programs, from the directory that `FABRIC_BIN` names.
//!
//! The tests in [`any_version`] accept Fabric 2.5 or 3, and the others need Fabric 3. [`upgrade`]
//! also needs the programs of Fabric 2.5 in `FABRIC_V2_BIN`. All are ignored, and
//! `scripts/test --full` runs those whose programs it finds.

mod any_version;
mod peer;
mod support;
mod upgrade;
mod v3;
