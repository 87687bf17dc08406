//! The procedures of `docs/how-to/reconfigure-a-channel.md`, in its order and by its commands, on clusters of real `quorate orderer`
//! processes while clients submit in *committed* mode: nothing that was acknowledged may be lost, all chains must be the
//! same, and what is dangerous must be refused before anything is sent.

mod certificates;
mod consenters;
mod expiry;
mod settings;
mod system_channel;
mod tool;
