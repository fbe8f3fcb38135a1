//! Configures, starts and queries the real routers that the tests use. Each router has AS 65000, and announces one
//! route to the speaker.

use crate::{Config, Remote};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Router {
    Frr,
    Bird,
    OpenBgpd,
}

// The templates of the configuration files. The speaker under test has the address `$NODE` and the AS number `$ASN`.
// `$BFD` is the BFD multiplier, and `$IF_BFD` marks a line that is kept only if BFD is on.
const FRR: &str = "
bfd
 profile patient
  detect-multiplier $BFD
router bgp 65000
 bgp router-id 10.9.0.1
 no bgp ebgp-requires-policy
 neighbor $NODE $INTERFACE remote-as $ASN
 neighbor $NODE password $PASSWORD
 neighbor $NODE bfd profile patient $IF_BFD
 address-family ipv4 unicast
  network 10.9.0.0/24
 address-family ipv6 unicast
  neighbor $NODE activate
";

const BIRD: &str = r#"
router id 10.9.0.1;
log stderr all;
debug protocols { states, events };
protocol device {}
protocol direct { ipv4; }
protocol kernel { ipv4 { export where source = RTS_BGP; }; }
protocol kernel { ipv6 { export where source = RTS_BGP; }; }
protocol bfd { interface "*" { multiplier $BFD; }; }
protocol radv { interface "down0" { default lifetime 0; }; }
protocol bgp node {
    local as 65000;
    neighbor $NODE as $ASN;
    direct;
    error wait time 1,2;
    password "$PASSWORD";
    bfd; $IF_BFD
    ipv4 { import all; export all; extended next hop; };
    ipv6 { import all; export all; };
}
"#;

const OPENBGPD: &str = "
AS 65000
router-id 10.9.0.1
network 10.9.0.0/24
neighbor $NODE {
    remote-as $ASN
    passive
    tcp md5sig password $PASSWORD
    announce IPv4 unicast
    announce IPv6 unicast
}
allow from any
allow to any
";

impl Router {
    /// Returns the router's configuration file, with a session that matches the speaker's first peer.
    pub fn configuration(self, config: &Config) -> String {
        let peer = &config.peers[0];
        // `down0` is the router's link to the speaker. FRR names an unnumbered peer by that link, and the other routers
        // by the speaker's link-local address.
        let (node, interface) = match peer.remote {
            Remote::Address(address) => (if address.is_ipv4() { "10.9.0.2" } else { "fd09::2" }, ""),
            Remote::Link(_) if self == Router::Frr => ("down0", "interface"),
            Remote::Link(_) => ("fe80::ff:fe00:2%down0", ""),
        };
        let template = match self {
            Router::Frr => FRR,
            Router::Bird => BIRD,
            Router::OpenBgpd => OPENBGPD,
        };
        let mut text = template.replace("$ASN", &config.asn.to_string());
        text = text.replace("$NODE", node).replace("$INTERFACE", interface);
        if let Some(password) = &peer.password {
            text = text.replace("$PASSWORD", password);
        }
        if let Some(bfd) = peer.bfd {
            text = text.replace("$BFD", &bfd.multiplier.to_string()).replace("$IF_BFD", "");
        }
        // A line that still has a variable belongs to a feature that is off.
        text.split_inclusive('\n').filter(|line| !line.contains('$')).collect()
    }

    /// Returns the shell commands that start the router with the configuration file `/conf`.
    pub fn start(self) -> &'static str {
        match self {
            // Without mgmtd, zebra logs errors without end.
            Router::Frr => {
                "for d in mgmtd zebra bfdd bgpd; do /lib/frr/$d -d -u root -g root --log file:/log; done
                vtysh -f /conf"
            }
            Router::Bird => "bird -f -c /conf",
            Router::OpenBgpd => "bgpd -dv -f /conf",
        }
    }

    /// Returns the commands that show the attributes of all routes, the BFD sessions, and the BGP session.
    pub fn queries(self) -> [&'static str; 3] {
        match self {
            Router::Frr => {
                ["vtysh -c 'show ip bgp detail'", "vtysh -c 'show bfd peers'", "vtysh -c 'show bgp neighbors'"]
            }
            Router::Bird => ["birdc show route all", "birdc show bfd sessions", "birdc show protocols all node"],
            Router::OpenBgpd => ["bgpctl show rib detail", "", "bgpctl show neighbor"],
        }
    }
}
