//! The rows for time, registries, kernel, layers, watchdog and logging.

use super::{Row, row};

pub(super) const TIME: &[Row] = &[
    row("machine.time.disabled", "boolean", Some("`false`"), "Disables the NTP client.", "false"),
    row(
        "machine.time.servers",
        "list of `host` or `host:port`",
        Some("from DHCP, otherwise `time.cloudflare.com`"),
        "The NTP servers. A majority of the servers that answer must agree, so list either one server or at least\n\
         three.",
        "[ntp1.example.com, ntp2.example.com, 192.0.2.123]",
    ),
    row(
        "machine.time.bootTimeout",
        "duration up to `1h`",
        Some("`1m`"),
        "How long the machine waits for an NTP server when it boots with a clock that is known to be wrong. If the\n\
         clock is plausible, the machine does not wait.",
        "5m",
    ),
    row(
        "machine.time.allowLargeSteps",
        "boolean",
        Some("`false`"),
        "Removes the [limits](../networking/time.md) on how far a single server can move a clock that was\n\
         synchronized before.",
        "false",
    ),
];

pub(super) const PROXY: &[Row] = &[
    row(
        "machine.proxy.httpProxy",
        "URL of the form `http://[user:password@]host[:port]`",
        Some("none"),
        "The proxy for `http://` URLs, like `HTTP_PROXY`. Percent-encode special characters in the username and the\n\
         password.",
        "'http://proxy.example.com:3128'",
    ),
    row(
        "machine.proxy.httpsProxy",
        "URL of the form `http://[user:password@]host[:port]`",
        Some("none"),
        "The proxy for `https://` URLs, like `HTTPS_PROXY`. It must allow `CONNECT` requests to the ports of those\n\
         URLs.",
        "'http://proxy.example.com:3128'",
    ),
    row(
        "machine.proxy.noProxy",
        "list of names, addresses and ranges",
        Some("none"),
        "The servers that the machine contacts without the proxy, in the syntax of `NO_PROXY`. Loopback addresses\n\
         and the cluster's address ranges, Services and machines are added automatically.",
        "[.corp.example.com, 192.0.2.0/24]",
    ),
    row(
        "machine.trustedRoots",
        "list of PEM certificates in base64",
        Some("none"),
        "Private root CAs that the machine trusts for servers outside the cluster, in addition to the public CAs.\n\
         They never authenticate the cluster's machines or clients.",
        "[LS0tLS1CRUdJTiBDRVJUSUZJQ0FURS0tLS0tCg==]",
    ),
];

pub(super) const REGISTRIES: &[Row] = &[
    row(
        "machine.registries.mirrors",
        "mapping",
        Some("none"),
        "Registry mirrors, keyed by the registry in an image's name. The key `*` applies to every registry that has\n\
         no entry of its own. Each entry has these fields:\n\
         - `endpoints` (required) lists the `https://` or `http://` URLs of the mirrors, which are tried in order.\n\
         - `overridePath` uses the path of each URL as it is, without appending `/v2`.\n\
         - `skipFallback` prevents the fallback to the original registry after the endpoints.\n\
         - `dialTimeout` is how long to wait for a connection to an endpoint before trying the next host, from `1s`\n  \
         (the default) to `30s`.",
        "{docker.io: {endpoints: ['https://mirror.example.com'], skipFallback: true}}",
    ),
    row(
        "machine.registries.config",
        "mapping",
        Some("none"),
        "Authentication and TLS settings for private registries and mirrors. Each key is the `host` or `host:port`\n\
         that is contacted, written as in the endpoint or the image's name. Each entry has these fields:\n\
         - `auth.username` and `auth.password`, or `auth.identityToken`, are the credentials for this host and for\n  \
         the token service that it names. A pod's `imagePullSecrets` take precedence.\n\
         - `tls.ca` holds additional CA certificates, as PEM in base64.\n\
         - `tls.clientIdentity.crt` and `tls.clientIdentity.key` hold a client certificate and its key, as PEM in\n  \
         base64.\n\
         - `tls.insecureSkipVerify` accepts any server certificate.",
        "{mirror.example.com: {auth: {username: nodes, password: secret}}}",
    ),
    row(
        "machine.registries.peers.enabled",
        "boolean",
        Some("`false`"),
        "Enables [peer-to-peer image distribution](../containers/peer-to-peer-images.md). The node pulls images\n\
         from other nodes that have this setting, and serves its own images to them.",
        "true",
    ),
];

pub(super) const RUNTIME: &[Row] = &[row(
    "machine.runtime",
    "`containerd` or `cri-o`",
    Some("`containerd`"),
    "The container runtime that runs pods. `cri-o` requires the layer named `cri-o`. A change requires a\n\
     reboot.",
    "containerd",
)];

pub(super) const RUNTIMES: &[Row] = &[
    row(
        "machine.defaultRuntimeHandler",
        "string",
        Some("`crun`"),
        "The runtime handler for pods without a RuntimeClass: `crun`, `runc` or a key of `machine.runtimes`. A\n\
         change restarts the container runtime. Existing pods keep their handler.",
        "runc",
    ),
    row(
        "machine.runtimes",
        "mapping",
        Some("none"),
        "Additional runtime handlers, keyed by the name of their RuntimeClass. A handler named `crun` or `runc`\n\
         replaces the one in the operating system image. Each entry sets one of these fields to an absolute path:\n\
         - `program` is an OCI runtime that has the same command line as runc.\n\
         - `shim` is a containerd shim.",
        "{youki: {program: /var/lib/runtimes/youki}}",
    ),
];

pub(super) const NRI: &[Row] = &[row(
    "machine.nri.enabled",
    "boolean",
    Some("`false`"),
    "Lets Node Resource Interface (NRI) plugins connect to the container runtime. A change restarts the\n\
     runtime.",
    "true",
)];

pub(super) const KERNEL: &[Row] = &[
    row(
        "machine.sysctls",
        "mapping of strings and numbers",
        Some("none"),
        "Kernel parameters (sysctls). If you remove one, its previous value is restored. If the name of a network\n\
         interface contains a dot, write that dot as a slash.",
        "{vm.swappiness: '10', net.ipv4.conf.eth0/7.proxy_arp: '1'}",
    ),
    row(
        "machine.kernel.modules",
        "list",
        Some("none"),
        "The kernel modules to load, in order. If you remove a module from the list, it stays loaded until the next\n\
         boot.",
        "[{name: nf_conntrack}]",
    ),
    row(
        "machine.kernel.modules[].name",
        "name",
        None,
        "The name of a kernel module in the operating system image or in a layer.",
        "nbd",
    ),
    row(
        "machine.kernel.modules[].parameters",
        "list of `key=value`",
        Some("none"),
        "The parameters of the module. A module that is already loaded accepts only parameters that can change at\n\
         run time.",
        "[nbds_max=32]",
    ),
    row(
        "machine.kernel.args",
        "list of `key` or `key=value`",
        Some("none"),
        "[Kernel arguments](../cluster/machine-configuration.md) to append to the kernel command line. They take\n\
         effect at the next boot.",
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
        "list of up to 16 layers",
        Some("none"),
        "Layers are images that add drivers, firmware and libraries. Each one must be signed with a key in\n\
         `machine.upgrade.trustedKeys`. A new layer is mounted immediately. If you change or remove a layer, the\n\
         old one stays mounted until the next boot.",
        "[{name: nvidia, source: 'https://example.com/nvidia-{kernel}.layer'}]",
    ),
    row(
        "machine.layers[].name",
        "lowercase letters, digits and dashes",
        None,
        "The name of the layer's recipe. The layer is mounted at `/run/corten/layers/NAME`.",
        "nvidia",
    ),
    row(
        "machine.layers[].source",
        "`https://`, `http://` or `oci://` address",
        None,
        "The location of the layer's image, which the machine downloads once. `{kernel}` is replaced with the\n\
         kernel release, in which `+` is written as `_`.",
        "'oci://example.com/nvidia:{kernel}'",
    ),
];

pub(super) const SIZING: &[Row] = &[row(
    "machine.sizing",
    "mapping keyed by service name",
    Some("derived from the machine's CPU cores and memory"),
    "Overrides the resources of individual system services. Each entry can set `threads` (worker threads),\n\
     `arenas` (malloc arenas), `cache` (cache size), `connections` (maximum number of connections) and\n\
     `memoryLimit`.",
    "{gateway: {threads: 8, memoryLimit: 4Gi}}",
)];

pub(super) const ABOUT_WATCHDOG: &str = "\
Without this section, the machine uses the chipset's [hardware watchdog](../hardware/watchdogs.md) if it has one. The
watchdog resets the machine when the kernel or machined has hung for five minutes.";

pub(super) const WATCHDOG: &[Row] = &[
    row("machine.watchdog.disabled", "boolean", Some("`false`"), "Disables the hardware watchdog.", "false"),
    row(
        "machine.watchdog.device",
        "path or `ipmi`",
        Some("`/dev/watchdog0`"),
        "The device path of the watchdog timer, or `ipmi` for the watchdog timer of the BMC.",
        "/dev/watchdog0",
    ),
    row(
        "machine.watchdog.timeout",
        "duration from `10s` to `1h`",
        Some("`1m`, or `15m` for `ipmi`"),
        "How long the watchdog waits for a heartbeat before it resets the machine. Some hardware takes up to twice\n\
         as long.",
        "2m",
    ),
];

pub(super) const UPGRADE: &[Row] = &[row(
    "machine.upgrade.trustedKeys",
    "list of Ed25519 public keys in base64",
    Some("none, so upgrades are rejected"),
    "The public keys that the machine trusts to sign operating system images and layers. Run\n\
     `cortenctl gen upgrade-key` to create a key.",
    "['MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=']",
)];
