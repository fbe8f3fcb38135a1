//! The rows for time, registries, kernel, layers, watchdog and logging.

use super::{Row, row};

pub(super) const TIME: &[Row] = &[
    row("machine.time.disabled", "boolean", Some("`false`"), "Turns the NTP client off.", "false"),
    row(
        "machine.time.servers",
        "list of `host` or `host:port`",
        Some("from DHCP, else `time.cloudflare.com`"),
        "NTP servers. A majority of those that answer must agree, so list one, or at least three.",
        "[ntp1.example.com, ntp2.example.com, 192.0.2.123]",
    ),
    row(
        "machine.time.bootTimeout",
        "duration up to `1h`",
        Some("`1m`"),
        "The longest wait for a server when the machine boots with a clock that is known to be wrong. With a\n\
         plausible clock it does not wait.",
        "5m",
    ),
    row(
        "machine.time.allowLargeSteps",
        "boolean",
        Some("`false`"),
        "Lifts the [limits](../cluster/maintenance.md#time) on how far one server may move a clock that was synchronized before.",
        "false",
    ),
];

pub(super) const PROXY: &[Row] = &[
    row(
        "machine.proxy.httpProxy",
        "URL of the form `http://[user:password@]host[:port]`",
        Some("none"),
        "The proxy for `http://` URLs. Percent-encode special characters in the user and the password.",
        "'http://proxy.example.com:3128'",
    ),
    row(
        "machine.proxy.httpsProxy",
        "URL of the same form",
        Some("none"),
        "The proxy for `https://` URLs, which must allow `CONNECT` to their ports.",
        "'http://proxy.example.com:3128'",
    ),
    row(
        "machine.proxy.noProxy",
        "list of names, addresses and ranges",
        Some("none"),
        "Servers that are contacted directly, in the syntax of `NO_PROXY`. Loopback addresses and the cluster's\n\
         ranges, Services and machines are added automatically.",
        "[.corp.example.com, 192.0.2.0/24]",
    ),
    row(
        "machine.trustedRoots",
        "list of PEM certificates in base64",
        Some("none"),
        "CAs that are trusted for servers outside the cluster, in addition to the public ones. They never\n\
         authenticate the cluster's machines or clients.",
        "[LS0tLS1CRUdJTiBDRVJUSUZJQ0FURS0tLS0tCg==]",
    ),
];

pub(super) const REGISTRIES: &[Row] = &[
    row(
        "machine.registries.mirrors",
        "mapping",
        Some("none"),
        "Mirrors by the registry in an image's name. `*` stands for every registry without an entry.\n\
         - `endpoints`: `https://` or `http://` URLs, tried in order; required.\n\
         - `overridePath`: use each URL's path as it is, without appending `/v2`.\n\
         - `skipFallback`: do not try the registry itself after the endpoints.\n\
         - `dialTimeout`: how long to wait for a connection to an endpoint before trying the next host, from `1s`\n  \
           (the default) to `30s`.",
        "{docker.io: {endpoints: ['https://mirror.example.com'], skipFallback: true}}",
    ),
    row(
        "machine.registries.config",
        "mapping",
        Some("none"),
        "Settings by the `host` or `host:port` that is contacted, written as in the endpoint or the image's name.\n\
         - `auth.username` and `auth.password`, or `auth.identityToken`: credentials for this host and the token\n  \
           service that it names. A pod's `imagePullSecrets` take precedence.\n\
         - `tls.ca`: additional certificate authorities, as PEM in base64.\n\
         - `tls.clientIdentity.crt` and `tls.clientIdentity.key`: a client certificate, as PEM in base64.\n\
         - `tls.insecureSkipVerify`: accept any server certificate.",
        "{mirror.example.com: {auth: {username: nodes, password: secret}}}",
    ),
    row(
        "machine.registries.peers.enabled",
        "boolean",
        Some("`false`"),
        "[Pull images from other nodes](../containers/peer-to-peer-images.md) that have this setting, and serve this node's images to them.",
        "true",
    ),
];

pub(super) const RUNTIME: &[Row] = &[row(
    "machine.runtime",
    "`containerd` or `cri-o`",
    Some("`containerd`"),
    "The program that runs pods. `cri-o` needs the layer of that name. A change needs a reboot.",
    "containerd",
)];

pub(super) const RUNTIMES: &[Row] = &[
    row(
        "machine.defaultRuntimeHandler",
        "string",
        Some("`crun`"),
        "The handler of pods without a RuntimeClass: `crun`, `runc` or one of `machine.runtimes`. A change restarts \
         the container runtime. Pods that exist keep their handler.",
        "runc",
    ),
    row(
        "machine.runtimes",
        "mapping",
        Some("none"),
        "Further handlers, by the name of their RuntimeClass. One that is named `crun` or `runc` replaces the \
         image's. Each has the absolute path of one of these:\n\
         - `program`: an OCI runtime with the command line of runc.\n\
         - `shim`: a shim of containerd.",
        "{youki: {program: /var/lib/runtimes/youki}}",
    ),
];

pub(super) const NRI: &[Row] = &[row(
    "machine.nri.enabled",
    "boolean",
    Some("`false`"),
    "Lets plugins of the Node Resource Interface connect to the container runtime. A change restarts the runtime.",
    "true",
)];

pub(super) const KERNEL: &[Row] = &[
    row(
        "machine.sysctls",
        "mapping of strings and numbers",
        Some("none"),
        "Kernel parameters. A removed one gets its earlier value back. Write a dot in an interface's name as a slash.",
        "{vm.swappiness: '10', net.ipv4.conf.eth0/7.proxy_arp: '1'}",
    ),
    row(
        "machine.kernel.modules",
        "list",
        Some("none"),
        "Modules to load, in order. A removed one stays loaded until the next boot.",
        "[{name: nf_conntrack}]",
    ),
    row("machine.kernel.modules[].name", "name", None, "A module of the image or of a layer.", "nbd"),
    row(
        "machine.kernel.modules[].parameters",
        "list of `key=value`",
        Some("none"),
        "Its parameters. A module that is already loaded accepts only those that can change at run time.",
        "[nbds_max=32]",
    ),
    row(
        "machine.kernel.args",
        "list of `key` or `key=value`",
        Some("none"),
        "Arguments to append to the kernel's command line, from the next boot on. See\n\
         [kernel arguments](../cluster/machine-configuration.md#kernel-arguments).",
        "[intel_iommu=on, hugepages=512]",
    ),
    row(
        "machine.kernel.signedAddon",
        "file in base64",
        Some("none; required with `args` under Secure Boot"),
        "The output of `cortenctl gen addon` for these arguments, signed with a key that the firmware trusts.",
        "TVoAAAAAAAAAAAAA",
    ),
];

pub(super) const LAYERS: &[Row] = &[
    row(
        "machine.layers",
        "list of up to 16",
        Some("none"),
        "Images with drivers, firmware and libraries, signed with a key in `machine.upgrade.trustedKeys`. A new one\n\
         is mounted at once. A changed or removed one stays mounted as it is until the next boot.",
        "[{name: nvidia, source: 'https://example.com/nvidia-{kernel}.layer'}]",
    ),
    row(
        "machine.layers[].name",
        "lower-case letters, digits and dashes",
        None,
        "The name of the layer's recipe. It is mounted at `/run/corten/layers/NAME`.",
        "nvidia",
    ),
    row(
        "machine.layers[].source",
        "`https://`, `http://` or `oci://` address",
        None,
        "The image, which is fetched once. `{kernel}` stands for the kernel's release, with `_` for `+`.",
        "'oci://example.com/nvidia:{kernel}'",
    ),
];

pub(super) const SIZING: &[Row] = &[row(
    "machine.sizing",
    "mapping from the names of services",
    Some("derived from the machine's cores and memory"),
    "A service's `threads`, `arenas`, `cache`, `connections` and `memoryLimit`.",
    "{gateway: {threads: 8, memoryLimit: 4Gi}}",
)];

pub(super) const ABOUT_WATCHDOG: &str = "\
Without this section, the chipset's [watchdog](../hardware/watchdogs.md#watchdogs), if there is one, resets the machine when
its kernel or machined has hung for five minutes.";

pub(super) const WATCHDOG: &[Row] = &[
    row("machine.watchdog.disabled", "boolean", Some("`false`"), "Whether to arm no watchdog.", "false"),
    row(
        "machine.watchdog.device",
        "path or `ipmi`",
        Some("`/dev/watchdog0`"),
        "The timer's device, or `ipmi` for the timer of the BMC.",
        "/dev/watchdog0",
    ),
    row(
        "machine.watchdog.timeout",
        "duration from `10s` to `1h`",
        Some("`1m`, or `15m` for `ipmi`"),
        "The time without a sign of life after which the machine is reset. Some hardware takes up to twice as long.",
        "2m",
    ),
];

pub(super) const UPGRADE: &[Row] = &[row(
    "machine.upgrade.trustedKeys",
    "list of Ed25519 public keys in base64",
    Some("none: upgrades are refused"),
    "The keys whose signature allows an image or a layer. `cortenctl gen upgrade-key` makes one.",
    "['MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=']",
)];
