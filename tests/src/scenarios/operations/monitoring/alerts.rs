//! A pod's crash loop shows in `cortenctl alerts`, as an Event, at Alertmanager and at a webhook, and then ends there.
//! Alertmanager calls the same webhook, so that its message can be compared with ours.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::os::fd::AsRawFd as _;
use std::sync::Mutex;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use nix::sys::socket;
use qemu::drivers::namespace::{BRIDGE_ADDRESS, segment};
use qemu::kubectl::output;
use serde_json::{Value, json};

use super::{Part, Server, Site};
use crate::context::Context;
use crate::scenarios::config::apply::contains;

pub const PART: Part = Part { name: "alerts", packages: &["prometheus-alertmanager"], start, check };

const LIMIT: Duration = Duration::from_secs(180);
const ALERTMANAGER: u16 = 9093;
const WEBHOOK: u16 = 9095;
const NAME: &str = "KubePodCrashLooping";
const POD: &str = "crashing";
const REMEDY: &str = "kubectl -n default logs crashing -c c --previous";

/// The paths and bodies of the requests to the webhook.
#[derive(Default)]
struct Inbox(Mutex<Vec<(String, Value)>>);

fn url(port: u16, path: &str) -> String {
    format!("http://{BRIDGE_ADDRESS}:{port}{path}")
}

fn start(site: &Site) -> Result<(Vec<Server>, Value)> {
    let settings = json!({
        "route": {"receiver": "hook", "group_by": ["alertname"], "group_wait": "0s", "group_interval": "1s"},
        "receivers": [{"name": "hook", "webhook_configs": [{"url": url(WEBHOOK, "/theirs")}]}],
    });
    let flags = format!(
        "--config.file=/prometheus-alertmanager.conf --storage.path=/tmp/alertmanager --cluster.listen-address= \
         --web.listen-address=:{ALERTMANAGER}"
    );
    let server = site.start("prometheus-alertmanager", &flags, &settings.to_string())?;
    let alerts =
        json!({"alertmanagers": [{"url": url(ALERTMANAGER, "")}], "webhooks": [{"url": url(WEBHOOK, "/ours")}]});
    // Five restarts then take seconds instead of minutes.
    let kubelet = json!({"extraConfig": {"featureGates": {"ReduceDefaultCrashLoopBackOffDecay": true}}});
    Ok((vec![server], json!({"cluster": {"telemetry": {"alerts": alerts}}, "machine": {"kubelet": kubelet}})))
}

fn check(context: &Context, site: &Site) -> Result<()> {
    let listener = linux::netns::run_in(&segment(&context.cluster), || TcpListener::bind((BRIDGE_ADDRESS, WEBHOOK)))??;
    let inbox = Inbox::default();
    std::thread::scope(|scope| {
        scope.spawn(|| listener.incoming().map_while(Result::ok).for_each(|stream| drop(inbox.receive(stream))));
        let outcome = fire(context, site, &inbox).and_then(|()| resolve(context, &inbox));
        // Ends the wait for a connection.
        socket::shutdown(listener.as_raw_fd(), socket::Shutdown::Both)?;
        outcome
    })
}

fn fire(context: &Context, site: &Site, inbox: &Inbox) -> Result<()> {
    let container = json!({"name": "c", "image": "corten.local/test-web:v1", "args": ["get", "http://127.0.0.1:1/"]});
    let pod =
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": POD}, "spec": {"containers": [container]}});
    context.eventually("a pod", || context.apply(&pod.to_string()).map(drop))?;
    context.within(LIMIT, "the alert in cortenctl", || contains(&context.cortenctl(&["alerts"])?, NAME))?;
    // It finds Events by the pod's UID.
    context.within(LIMIT, "its Event", || contains(&context.kubectl(&format!("describe pod {POD}"))?, REMEDY))?;
    context.within(LIMIT, "the alert at Alertmanager", || {
        let query = format!("amtool --alertmanager.url={} alert -o extended cluster=e2e", url(ALERTMANAGER, ""));
        contains(&output(&mut site.command(&query))?, REMEDY)
    })?;
    inbox.wait_for(context, &["firing"])
}

fn resolve(context: &Context, inbox: &Inbox) -> Result<()> {
    context.kubectl(&format!("delete pod {POD} --grace-period=1"))?;
    inbox.wait_for(context, &["firing", "resolved"])?;
    let events = format!("get events --field-selector=reason={NAME},type=Normal");
    context.within(LIMIT, "the Event of its end", || contains(&context.kubectl(&events)?, "Resolved"))?;
    let left = context.cortenctl(&["alerts"])?;
    ensure!(!left.contains(NAME), "{left}");
    Ok(())
}

impl Inbox {
    fn receive(&self, mut stream: TcpStream) -> Result<()> {
        stream.set_read_timeout(Some(LIMIT))?;
        let mut reader = BufReader::new(&stream);
        let lines = reader.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty());
        let head: Vec<String> = lines.map(|line| line.to_lowercase()).collect();
        let length = head.iter().find_map(|line| line.strip_prefix("content-length: ")).context("no length")?;
        let body = serde_json::from_reader(reader.take(length.parse()?))?;
        let path = head[0].split(' ').nth(1).context("no path")?.to_owned();
        self.0.lock().ok().context("poisoned")?.push((path, body));
        Ok(stream.write_all(b"HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n")?)
    }

    /// Waits until each sender has sent exactly these messages about the pod, and compares the last ones.
    fn wait_for(&self, context: &Context, statuses: &[&str]) -> Result<()> {
        let last = |sender: &str| -> Result<Value> {
            let all = self.0.lock().ok().context("poisoned")?;
            let is_ours = |body: &Value| body["groupLabels"]["alertname"] == NAME && body["commonLabels"]["pod"] == POD;
            let messages: Vec<_> = all.iter().filter(|(path, body)| path == sender && is_ours(body)).collect();
            ensure!(messages.iter().map(|(_, body)| &body["status"]).eq(statuses), "at {sender}: {all:?}");
            Ok(comparable(messages[messages.len() - 1].1.clone()))
        };
        context.within(LIMIT, &format!("{statuses:?} from both"), || last("/ours").and(last("/theirs")).map(drop))?;
        let (ours, theirs) = (last("/ours")?, last("/theirs")?);
        ensure!(ours == theirs, "our message is\n{ours}\nand Alertmanager's\n{theirs}");
        Ok(())
    }
}

/// Leaves of the values that differ between senders and moments only whether they are text.
fn comparable(mut message: Value) -> Value {
    let of_annotations = ["/commonAnnotations", "/alerts/0/annotations"]
        .into_iter()
        .flat_map(|parent| ["summary", "description"].map(|field| format!("{parent}/{field}")));
    for pointer in of_annotations.chain(["/receiver", "/externalURL", "/alerts/0/fingerprint"].map(str::to_owned)) {
        if let Some(value) = message.pointer_mut(&pointer) {
            *value = value.is_string().into();
        }
    }
    message
}
