//! Information about the host that the process runs on.

use std::io;

/// Returns the host name, which is the default for `machineName` and part of the default log file
/// name.
///
/// # Errors
/// Returns an error if the host name is empty or not valid UTF-8. There is no fallback name,
/// because hosts that shared it would be indistinguishable. The operator must configure a name
/// instead.
pub fn host_name() -> io::Result<String> {
    let uname = rustix::system::uname();
    match uname.nodename().to_str() {
        Ok(name) if !name.is_empty() => Ok(name.to_owned()),
        Ok(_) => Err(io::Error::new(io::ErrorKind::NotFound, "the host name is empty")),
        Err(_) => {
            Err(io::Error::new(io::ErrorKind::InvalidData, "the host name is not valid UTF-8"))
        }
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn host_name_is_not_empty() {
        assert!(!super::host_name().unwrap().is_empty());
    }
}
