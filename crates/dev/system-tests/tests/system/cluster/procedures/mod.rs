//! Runs the procedures of `docs/how-to/reconfigure-a-channel.md`, `change-consenters.md` and
//! `orderer-certificates.md` on real clusters under load.
//! No acknowledged envelope may be lost, all chains must be equal, and unsafe changes must be
//! rejected before they are submitted.

mod certificates;
mod consenters;
mod expiry;
mod settings;
mod system_channel;
mod tool;
