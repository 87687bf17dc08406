//! The machine a process runs on.

use std::io;

/// The machine's host name: what `machineName` and the log file's name default to.
///
/// # Errors
/// The machine has no name, or one that is not text. Whoever needs the name must then be told one, because two
/// machines that share a made-up name could not be told apart.
pub fn host_name() -> io::Result<String> {
    let uname = rustix::system::uname();
    match uname.nodename().to_str() {
        Ok(name) if !name.is_empty() => Ok(name.to_owned()),
        Ok(_) => Err(io::Error::new(
            io::ErrorKind::NotFound,
            "this machine has no host name",
        )),
        Err(_) => Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "this machine's host name is not valid UTF-8",
        )),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn this_machine_has_a_name() {
        assert!(!super::host_name().unwrap().is_empty());
    }
}
