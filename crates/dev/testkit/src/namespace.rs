//! Network namespaces, which give a process a network link of its own that a test can cut. They
//! need root and the programs `ip`, `unshare` and `nsenter`.
//!
//! A namespace has one virtual Ethernet link to the test's namespace. Its loopback interface stays
//! down, and 127.0.0.1 is routed over the link. A process inside therefore reaches the test's other
//! servers at their usual addresses, and listens on [`Namespace::address`].

use std::io::{self, BufRead as _, BufReader};
use std::net::Ipv4Addr;
use std::process::{Child, Command, Stdio};

use crate::ports::free_port;

/// The network that contains the addresses of all namespaces. RFC 2544 reserves it for tests.
pub const NETWORK: &str = "198.18.0.0/15";
const FIRST_ADDRESS: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 0);
/// A gateway that does not exist. Packets that are routed to it vanish without an error.
const DEAD_GATEWAY: &str = "198.19.255.254";
/// The routing table that sends everything to the dead gateway.
const DEAD_TABLE: u8 = 9;

/// A network namespace. The kernel removes it and its link when the last process in it has exited.
#[derive(Debug)]
pub struct Namespace {
    /// Keeps the namespace alive until its standard input is closed, even if the test is killed.
    holder: Child,
    address: Ipv4Addr,
}

impl Namespace {
    /// Creates a namespace and its link.
    pub fn create() -> io::Result<Self> {
        let mut holder = Command::new("unshare")
            .args(["--net", "sh", "-c", "echo; read -r line"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        // The link must not be added before the process has entered the namespace.
        let output = holder.stdout.take().expect("the output is piped");
        let has_entered = BufReader::new(output).read_line(&mut String::new())? > 0;
        // A reserved port number is unique among concurrent tests, and so is the subnet it selects.
        let number = free_port();
        let subnet = FIRST_ADDRESS.to_bits() + 4 * u32::from(number);
        let [gateway, address] = [subnet + 1, subnet + 2].map(Ipv4Addr::from_bits);
        let namespace = Self { holder, address };
        if !has_entered {
            return Err(io::Error::other("cannot create a network namespace; run as root"));
        }
        let link = format!("quorate{number}");
        let pid = namespace.holder.id();
        run_script(
            Command::new("sh"),
            &format!(
                "ip link add {link} type veth peer name eth0 netns {pid}
                 echo 1 > /proc/sys/net/ipv4/conf/{link}/route_localnet
                 ip address add {gateway}/30 dev {link}
                 ip link set {link} up"
            ),
        )?;
        namespace.run(&format!(
            "echo 1 > /proc/sys/net/ipv4/conf/eth0/route_localnet
             ip address add {address}/30 dev eth0
             ip link set eth0 up
             ip route add default via {gateway}
             ip neighbour add {DEAD_GATEWAY} lladdr 02:00:00:00:00:01 dev eth0
             ip route add default via {DEAD_GATEWAY} dev eth0 onlink table {DEAD_TABLE}"
        ))?;
        Ok(namespace)
    }

    /// Returns the address on which processes in the namespace can be reached.
    pub fn address(&self) -> Ipv4Addr {
        self.address
    }

    /// Returns a program and arguments that execute the command that follows in this namespace.
    pub fn launcher(&self) -> Vec<String> {
        let target = format!("--target={}", self.holder.id());
        vec!["nsenter".to_owned(), target, "--net".to_owned()]
    }

    /// Silently drops every packet that leaves the namespace.
    pub fn isolate(&self) -> io::Result<()> {
        self.run(&format!("ip rule add table {DEAD_TABLE}"))
    }

    /// Silently drops the packets that leave the namespace for one of these TCP ports.
    pub fn block_ports(&self, ports: &[u16]) -> io::Result<()> {
        let rule = |port| format!("ip rule add ipproto tcp dport {port} table {DEAD_TABLE}\n");
        self.run(&ports.iter().map(rule).collect::<String>())
    }

    /// Undoes [`isolate`](Self::isolate) and [`block_ports`](Self::block_ports).
    pub fn reconnect(&self) -> io::Result<()> {
        self.run(&format!("while ip rule delete table {DEAD_TABLE}; do :; done"))
    }

    fn run(&self, script: &str) -> io::Result<()> {
        let mut shell = Command::new("nsenter");
        shell.args(&self.launcher()[1..]).arg("sh");
        run_script(shell, script)
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        // `wait` closes the holder's standard input. Errors cannot be reported from `drop`.
        let _ = self.holder.wait();
    }
}

fn run_script(mut shell: Command, script: &str) -> io::Result<()> {
    let output = shell.args(["-ec", script]).output()?;
    if output.status.success() {
        return Ok(());
    }
    let reason = String::from_utf8_lossy(&output.stderr);
    Err(io::Error::other(format!("`{script}` failed: {reason}")))
}
