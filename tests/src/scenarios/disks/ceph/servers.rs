//! A Ceph cluster from Debian's packages. It runs on this host without emulation, on the bridge of the machines.

use std::fs;
use std::net::Ipv4Addr;
use std::process::Command;

use anyhow::{Result, ensure};
use qemu::drivers::namespace::{ip, segment};
use qemu::kubectl::{output, with_deadline};

use crate::context::{Context, TIMEOUT};
use crate::scenarios::operations::site::servers::{Server, Site};

/// The address of all servers. It is not that of the bridge, so that it can be taken away.
pub const ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 5, 0, 2);
const IMAGE: &str = "corten.local/ceph:v1";

const PACKAGES: &str = "ceph-mds ceph-mgr ceph-mon ceph-osd ceph-volume coreutils e2fsprogs kmod mount udev util-linux";
/// The large files that no pod uses. An emulated machine imports only a few megabytes per second.
const NOT_IN_IMAGE: &str = "usr/share/doc usr/share/locale usr/share/man usr/share/ceph usr/lib/systemd usr/lib/udev \
    libicu* librgw* libpython3*.so* x86_64-linux-gnu-* radosgw* cephfs-*-tool cephfs-data-scan ceph-kvstore-tool \
    ceph-monstore-tool ceph-objectstore-tool ceph-osdomap-tool ceph-mds ceph-mgr ceph-mon ceph-syn";

pub struct Ceph<'a> {
    context: &'a Context,
    site: Site,
    _servers: Server,
}

impl<'a> Ceph<'a> {
    /// Starts a cluster with one OSD and without pools. A machine must be on, since that creates the bridge.
    pub fn start(context: &'a Context) -> Result<Self> {
        let site = Site::unpack(&context.cluster, &PACKAGES.split(' ').collect::<Vec<_>>())?;
        set_address(context, "add")?;
        let servers = site.start("sh", &format!("/sh.conf {ADDRESS}"), include_str!("servers.sh"))?;
        let ceph = Ceph { context, site, _servers: servers };
        context.eventually("Ceph's servers", || {
            ensure!(ceph.site.root.join("started").exists(), "{}", ceph.site.read("sh.log"));
            // The manager needs a while for its modules, of which one serves this command.
            ceph.run("ceph fs volume ls").map(drop)
        })?;
        Ok(ceph)
    }

    /// Runs lines of the shell as Ceph's administrator, up to the first that fails, and returns their output.
    pub fn run(&self, script: &str) -> Result<String> {
        let mut command = with_deadline(&self.site.command(&format!("set -e\n{script}")), TIMEOUT);
        Ok(output(command.current_dir(&self.site.root))?.trim().to_owned())
    }

    /// Makes the servers unreachable. Nothing answers the machines' packets, as after a loss of power.
    pub fn disconnect(&self) -> Result<()> {
        set_address(self.context, "delete")
    }

    pub fn reconnect(&self) -> Result<()> {
        set_address(self.context, "add")
    }

    /// Gives the nodes an image with Ceph's programs, this cluster's configuration and the administrator's key.
    pub fn import_image(&self) -> Result<()> {
        let archive = self.context.cluster.folder.join("ceph.tar");
        let mut tar = Command::new("tar");
        tar.current_dir(&self.site.root).args(["--create", "--file"]).arg(&archive);
        tar.args(NOT_IN_IMAGE.split(' ').map(|pattern| format!("--exclude={pattern}")));
        output(tar.args(["bin", "sbin", "lib", "lib64", "etc", "tmp", "usr"]))?;
        fs::write(&archive, image::oci::of_layer(arch::NATIVE, IMAGE, "/bin/sh", &[], fs::read(&archive)?)?)?;
        self.context.cortenctl(&["image", "import", &archive.display().to_string()]).map(drop)
    }
}

fn set_address(context: &Context, verb: &str) -> Result<()> {
    ip(&segment(&context.cluster), &format!("address {verb} {ADDRESS}/24 dev br0")).map(drop)
}
