//! Moves veth interfaces, which stand in for cards, between namespaces of the real kernel. Needs root and iproute2.
#![expect(clippy::disallowed_methods, reason = "a test may block")]

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use device_api::{Class, Device, Interface, Owner};
use nix::sched::{CloneFlags, unshare};
use serde_json::json;

use super::cards::{self, AttachRequest, Cards};
use super::hook::Request;
use super::namespace::Namespace;
use crate::testing::{class, function, live_pod, settings, view_of};
use crate::view::{RequestKind, View};

const UNIT: &str = "card-1-vf-0";
const CARD: &str = "link add eth3 address 02:00:00:00:00:01 type veth peer name switch; link set switch up; \
    link property add dev eth3 altname eth0";

/// A machine with one card, which is allocated.
struct Lab {
    folder: tempfile::TempDir,
    view: View,
    before: String,
}

/// Runs `ip` with each of the commands, which semicolons separate, and returns all output.
fn ip(commands: &str) -> String {
    let run = |command: &str| {
        let output = Command::new("ip").args(command.split_whitespace()).output().unwrap();
        assert!(output.status.success(), "ip {command}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    };
    commands.split(';').map(run).collect()
}

fn card_on_machine() -> String {
    ip("-oneline link show eth3; address show eth3")
}

/// Runs a test on a thread whose network namespace is the machine's.
fn in_lab(mtu: u32, test: impl AsyncFnOnce(&mut Lab) + Send + 'static) {
    let run = move || {
        unshare(CloneFlags::CLONE_NEWNET).expect("this test needs root");
        ip(CARD);
        let pool = |subnet, first, last, gateway| json!({"subnet": subnet, "range": [first, last], "share": {"perNode": 4}, "gateway": gateway});
        let pools = [
            pool("10.0.0.0/24", "10.0.0.8", "10.0.0.99", "10.0.0.1"),
            pool("fd00::/64", "fd00::8", "fd00::99", "fd00::1"),
        ];
        let network = json!({"pools": pools, "mtu": mtu, "routes": ["10.9.0.0/16", "fd09::/64"]});
        let class = Class { network: serde_json::from_value(network).unwrap(), ..class("fast", "true") };
        let interfaces = vec![Interface { name: "eth3".into(), ..Interface::default() }];
        let view =
            view_of(&settings(vec![class]), &[Device { interfaces, ..function(1, 0) }], &[(UNIT, Owner::Kubelet)]);
        let mut lab = Lab { folder: tempfile::tempdir().unwrap(), view, before: card_on_machine() };
        tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(test(&mut lab));
    };
    std::thread::spawn(run).join().unwrap();
}

impl Lab {
    /// Starts from the files each time, as after a kill.
    fn cards(&self) -> Cards {
        Cards::open(self.folder.path(), self.folder.path())
    }

    /// Makes a sandbox whose `eth0` has the index of the card.
    fn sandbox(&self, name: &str) -> PathBuf {
        let path = self.folder.path().join(name);
        linux::netns::create(&path).unwrap();
        let index = self.before.split(':').next().unwrap();
        inside(&path, &format!("link add eth0 index {index} type bridge"));
        path
    }

    async fn attach(&self, pod: &str, sandbox: &Path, networks: &str) -> String {
        let request = Request { unit: UNIT.into(), pod: live_pod(pod, pod).reference, networks: networks.into() };
        let namespace = Namespace::new(std::fs::File::open(sandbox).unwrap()).unwrap();
        let allocation = self.view.ledger.get(UNIT).unwrap();
        let args = AttachRequest { request: &request, namespace: &namespace, allocation, pools: &[], node: Some(1) };
        match self.cards().attach(&args).await {
            Ok(Some(record)) => {
                let message = super::status::message(&record);
                tokio::spawn(async move { cards::announce(namespace, &record).await });
                message
            }
            Ok(None) => "unchanged".into(),
            Err(error) => error.to_string(),
        }
    }

    async fn release(&self) {
        self.cards().reclaim(UNIT, &View::default()).await.unwrap();
        assert_eq!(self.cards().released(&View::default().ledger), [""; 0]);
        assert_eq!(std::fs::read_dir(self.folder.path().join("cards")).unwrap().count(), 1, "a pin is left");
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        let mounts = linux::mount::mounted().unwrap().into_iter();
        for mount in mounts.filter(|mount| mount.target.starts_with(self.folder.path())) {
            linux::netns::remove(&mount.target).unwrap();
        }
    }
}

fn inside(sandbox: &Path, commands: &str) -> String {
    linux::netns::run_in(sandbox, || ip(commands)).unwrap()
}

#[test]
#[ignore = "needs root"]
fn a_card_comes_back_as_it_was_whatever_the_pod_did() {
    in_lab(9000, async |lab| {
        let pod = lab.sandbox("pod");
        let added = "Add eth1 [10.0.0.12/24 fd00::c/64] from fast (0000:01:10.0)";
        assert_eq!(lab.attach("web", &pod, "fast@eth1").await, added);
        let state = inside(&pod, "address show eth1; route; -6 route");
        for part in ["mtu 9000", "10.0.0.12/24", "fd00::c/64", "10.9.0.0/16 via 10.0.0.1", "fd09::/64 via fd00::1"] {
            assert!(state.contains(part), "{part}: {state}");
        }
        inside(
            &pod,
            "link set eth1 down; link set eth1 name switch address 02:00:00:00:00:99 mtu 1300 txqueuelen 7 alias mine \
             promisc on arp off; link property add dev switch altname eth3; link add link switch name upper type macvlan",
        );
        assert_eq!(lab.attach("web", &pod, "fast@eth1").await, "unchanged");
        lab.cards().reclaim(UNIT, &lab.view).await.unwrap();
        inside(&pod, "link show switch");
        lab.release().await;
        assert_eq!(card_on_machine(), lab.before);
        assert_eq!(inside(&pod, "link show type macvlan"), "");
    });
}

#[test]
#[ignore = "needs root"]
fn a_card_is_in_one_sandbox_at_a_time() {
    in_lab(1500, async |lab| {
        let [first, second, third, fourth] = ["1", "2", "3", "4"].map(|name| lab.sandbox(name));
        assert!(lab.attach("web", Path::new("/proc/thread-self/ns/net"), "").await.contains("hostNetwork"));
        let added = lab.attach("web", &first, "").await;
        assert!(added.starts_with("Add net1 "), "{added}");
        assert_eq!(lab.attach("web", &second, "").await, added, "a new sandbox of the same pod");
        assert!(lab.attach("other", &third, "").await.contains("it is in the pod default/web"));
        linux::netns::remove(&second).unwrap();
        assert_eq!(lab.attach("other", &third, "").await, added, "the next pod of a shared claim");
        let ledger = lab.view.reserve(&[UNIT.into()], &Owner::Kubelet, RequestKind::Allocate).unwrap();
        lab.view.ledger = ledger;
        assert_eq!(lab.attach("next", &fourth, "").await, added, "a new hold");
        lab.release().await;
        assert_eq!(card_on_machine(), lab.before);
    });
}

#[test]
#[ignore = "needs root"]
fn a_card_that_is_back_already_or_gone_is_released() {
    in_lab(9000, async |lab| {
        let pod = lab.sandbox("pod");
        lab.attach("web", &pod, "").await;
        let handle = Namespace::pinned(&pod).unwrap().unwrap().enter(netlink::Handle::new).unwrap();
        let link = handle.profiles().await.unwrap().into_iter().find(|link| link.name == "net1").unwrap();
        let index = lab.before.split(':').next().unwrap().parse().unwrap();
        handle.move_as(&link, Namespace::own().unwrap().descriptor(), index, "dev16").await.unwrap();
        lab.release().await;
        assert_eq!(card_on_machine(), lab.before);

        lab.attach("web", &pod, "").await;
        ip("link delete switch");
        lab.release().await;
        assert_eq!(lab.attach("web", &pod, "").await, "it has no network interface on this machine");
    });
}

#[test]
#[ignore = "needs root"]
fn neighbours_learn_the_new_owner_of_an_address() {
    in_lab(1500, async |lab| {
        ip("address add 10.0.0.1/24 dev switch");
        lab.attach("web", &lab.sandbox("pod"), "").await;
        // The second time stands for a neighbour that has missed the first announcement.
        for addresses in [&["10.0.0.12"][..], &["10.0.0.12", "fd00::c"]] {
            for address in addresses {
                ip(&format!("neighbour replace {address} lladdr 02:00:00:00:00:77 dev switch nud stale"));
            }
            let start = Instant::now();
            while ip("neighbour").matches("02:00:00:00:00:01").count() < addresses.len() {
                assert!(start.elapsed() < Duration::from_secs(10), "{}", ip("neighbour"));
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }
    });
}

#[test]
#[ignore = "needs root"]
fn a_card_that_refuses_its_settings_stays_on_the_machine() {
    in_lab(70_000, async |lab| {
        let refusal = lab.attach("web", &lab.sandbox("pod"), "").await;
        assert!(refusal.starts_with("set MTU"), "{refusal}");
        assert_eq!(card_on_machine(), lab.before);
    });
}
