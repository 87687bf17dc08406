//! Attacks an orderer with slow, idle, oversized, numerous and malformed requests.
//!
//! During each attack the orderer must serve legitimate clients, stay within a memory limit and not
//! panic. [`Victim`] runs the orderer and checks these requirements.

mod frames;
mod victim;

mod floods;
mod malformed;
mod slow;
