//! The TCP and UDP echo server that runs in the pods of `kubectl announcer connectivity test`.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};

use anyhow::Context;

/// Ports on which the test server listens. The test Service maps its ports 80 (TCP) and 53 (UDP) to these unprivileged
/// ports.
const TCP: u16 = 8080;
const UDP: u16 = 5353;

pub(super) fn run() -> anyhow::Result<()> {
    // Bind dual-stack, and fall back to IPv4 on a kernel without IPv6.
    let at =
        |port| [IpAddr::from(Ipv6Addr::UNSPECIFIED), Ipv4Addr::UNSPECIFIED.into()].map(|ip| SocketAddr::new(ip, port));
    let tcp = TcpListener::bind(&at(TCP)[..]).with_context(|| format!("cannot listen on TCP port {TCP}"))?;
    let udp = UdpSocket::bind(&at(UDP)[..]).with_context(|| format!("cannot listen on UDP port {UDP}"))?;
    std::thread::spawn(move || {
        let mut datagram = [0; 1_500];
        loop {
            // Errors only indicate that a client has disconnected.
            if let Ok((len, client)) = udp.recv_from(&mut datagram) {
                let _ = udp.send_to(&datagram[..len], client);
            }
        }
    });
    // The client only checks that the connection is accepted.
    tcp.incoming().for_each(drop);
    Ok(())
}
