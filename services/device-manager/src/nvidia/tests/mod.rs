//! A synthetic machine with one GPU, and scripts in the place of `nvidia-smi` and `modprobe`.
#![expect(clippy::disallowed_methods, reason = "a test may block")]

use std::env::consts::ARCH;
use std::fs;

use device_inventory::fixture::{self, Tree};
use tempfile::TempDir;

use super::*;

const GPU: &str = "pci-0000-01-00-0";
const INFORMATION: &str = "proc/driver/nvidia/gpus/0000:01:00.0/information";
const INSTANCES: &str = "proc/driver/nvidia/capabilities/gpu2/mig";
const SMI: &str = "run/corten/layers/nvidia/usr/lib/nvidia/current/nvidia-smi";

struct Machine {
    folder: TempDir,
    nvidia: Nvidia,
    now: Instant,
    allocated: Vec<Device>,
}

impl Machine {
    fn new(profiles: &[&str]) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let tree = Tree::new(folder.path()).unwrap();
        tree.add_gpu("0000:01:00.0", fixture::Gpu::Nvidia, 0).unwrap();
        tree.write(&include_str!("machine.txt").replace("TRIPLET", &format!("{ARCH}-linux-gnu"))).unwrap();
        // A file that this process writes could be open in another test's child, and then not be run.
        for (script, path) in [("nvidia-smi.sh", SMI), ("modprobe.sh", "sbin/modprobe")] {
            let script =
                Path::new(env!("CARGO_WORKSPACE_DIR")).join("services/device-manager/src/nvidia/tests").join(script);
            assert!(
                Command::new("install").arg("-D").arg(script).arg(folder.path().join(path)).status().unwrap().success()
            );
        }
        Machine { nvidia: start(folder.path(), profiles), folder, now: Instant::now(), allocated: Vec::new() }
    }

    fn at(&self, path: &str) -> PathBuf {
        self.folder.path().join(path.replace("TRIPLET", &format!("{ARCH}-linux-gnu")))
    }

    fn write(&self, path: &str, text: &str) {
        fs::write(self.at(path), text).unwrap();
    }

    fn replace(&self, path: &str, old: &str, new: &str) {
        self.write(path, &fs::read_to_string(self.at(path)).unwrap().replace(old, new));
    }

    fn remove(&self, path: &str) {
        fs::remove_file(self.at(path)).or_else(|_| fs::remove_dir_all(self.at(path))).unwrap();
    }

    fn restart(&mut self, profiles: &[&str]) {
        self.nvidia = start(self.folder.path(), profiles);
        self.calls();
    }

    fn scan(&mut self) -> Vec<Device> {
        self.complete(device_inventory::scan(self.folder.path()))
    }

    fn complete(&mut self, mut devices: Vec<Device>) -> Vec<Device> {
        let is_part = |part: &Device, whole: &Device| part.parent.as_ref() == Some(&whole.name);
        let is_allocated =
            |d: &Device| self.allocated.iter().any(|h| h.name == d.name || is_part(h, d) || is_part(d, h));
        self.nvidia.complete_at(self.now, &mut devices, &is_allocated);
        devices
    }

    /// Returns the programs that have run since the last call.
    fn calls(&self) -> String {
        let calls = fs::read_to_string(self.at("smi/calls")).unwrap_or_default();
        self.write("smi/calls", "");
        calls.lines().collect::<Vec<_>>().join("; ")
    }
}

fn start(root: &Path, profiles: &[&str]) -> Nvidia {
    let rule = |selector: &str, profiles: &[&str]| Mig {
        selector: selector.to_owned().try_into().unwrap(),
        profiles: profiles.iter().map(|profile| (*profile).to_owned()).collect(),
    };
    Nvidia::new(root, &[rule("serial == 'other'", &["7g.40gb"]), rule("productName.contains('A100')", profiles)])
}

fn nodes(device: &Device) -> Vec<String> {
    device.nodes.iter().map(|node| format!("{} {}:{}", node.path, node.major, node.minor)).collect()
}

/// Returns the names, without that of the GPU, of the devices that a new pod could get.
fn offered(devices: &[Device]) -> Vec<&str> {
    let usable = devices.iter().filter(|device| device.problem.is_none() && device.unavailable.is_none());
    usable.map(|device| device.name.strip_prefix(GPU).unwrap()).collect()
}

#[test]
fn a_gpu_is_described_and_prepared_once() {
    let mut machine = Machine::new(&[]);
    let devices = machine.scan();
    let [gpu] = &devices[..] else { panic!("{devices:?}") };
    assert_eq!(offered(&devices), [""], "{gpu:?}");
    let texts = [&gpu.serial, &gpu.firmware, &gpu.driver_version].map(|text| text.as_deref().unwrap());
    assert_eq!(texts, ["GPU-1234", "92.00.19.00.10", "550.163.01"]);
    assert_eq!((&*gpu.product_name, gpu.bytes), ("NVIDIA A100-SXM4-40GB", Some(40 << 30)));
    let expected =
        ["/dev/nvidia2 195:2", "/dev/nvidiactl 195:255", "/dev/nvidia-uvm 511:0", "/dev/nvidia-uvm-tools 511:1"];
    assert_eq!(nodes(gpu), expected);
    assert_eq!(machine.calls(), "modprobe nvidia-uvm; -pm 1; query");
    assert_eq!((machine.scan(), machine.calls(), machine.nvidia.next_scan()), (devices, String::new(), None));
}

#[test]
fn a_container_gets_the_drivers_files_under_the_names_that_it_asks_for() {
    let mut machine = Machine::new(&[]);
    let gpu = machine.scan().remove(0);
    let edits = machine.nvidia.edits(&gpu);
    let file = |path: &str| path.rsplit('/').next().unwrap().to_owned();
    let found: Vec<_> = edits.mounts.iter().map(|m| format!("{} {}", m.container_path, file(&m.host_path))).collect();
    let libraries = [
        "libcuda.so libcuda.so.550.163.01",
        "libcuda.so.1 libcuda.so.550.163.01",
        "libnvidia-ml.so.1 libnvidia-ml.so.550.163.01",
        "libnvidia-tls.so.550.163.01 libnvidia-tls.so.550.163.01",
    ];
    let folders = [&format!("/usr/lib/{ARCH}-linux-gnu"), "/usr/lib64", "/usr/local/nvidia/lib64"];
    let mut expected = folders.map(|folder| libraries.map(|library| format!("{folder}/{library}"))).concat();
    let others = [
        "/usr/bin/nvidia-cuda-mps-server nvidia-cuda-mps-server",
        "/usr/bin/nvidia-smi nvidia-smi",
        "/etc/OpenCL/vendors/nvidia.icd nvidia.icd",
        "/lib/firmware/nvidia/550.163.01 550.163.01",
    ];
    expected.extend(others.map(str::to_owned));
    assert_eq!(found, expected);
    assert!(edits.mounts.iter().all(|mount| mount.options.starts_with(&["bind", "ro"])) && edits.hooks.is_empty());
    assert_eq!(machine.nvidia.edits(&Device { driver: Some("vfio-pci".into()), ..gpu }), Arc::default());
}

#[test]
fn every_lack_is_named_with_a_remedy() {
    type Case = (fn(&Machine), &'static [&'static str], &'static str);
    const ML: &str = "run/corten/layers/nvidia/usr/lib/TRIPLET/nvidia/current/libnvidia-ml.so.1";
    let cases: [Case; 12] = [
        (|m| m.remove("proc/driver/nvidia/version"), &[], "names no version"),
        (|m| m.remove(INFORMATION), &[], "NVIDIA's driver does not list it"),
        (|m| m.replace(INFORMATION, "\t No", "\t Yes"), &[], "NVIDIA's driver excludes it"),
        (|m| m.remove("run/corten/layers"), &[], "no layer has libcuda.so.1"),
        (|m| m.remove(ML), &[], "layer nvidia has no libnvidia-ml.so.1"),
        (
            |m| m.replace("proc/driver/nvidia/version", "550.163.01", "570.1"),
            &[],
            "layer nvidia has libcuda.so.550.163.01, but the kernel module's version is 570.1",
        ),
        (|m| m.write("smi/no-uvm", ""), &[], "failed (exit status: 1): module nvidia-uvm is not in this image"),
        (|m| m.write("smi/lost", ""), &[], "-pm 1 -i 0000:01:00.0` failed (exit status: 6): No devices were found"),
        (|m| m.remove(SMI), &["7g.40gb"], "MIG needs nvidia-smi"),
        (|m| m.write("smi/mode", "[N/A]"), &["7g.40gb"], "it does not support MIG"),
        (|m| m.write("smi/busy", ""), &["7g.40gb"], "the change of its MIG mode is pending"),
        (|_| {}, &["1g.1gb", "3g.20gb"], "(exit status: 2): Failed to create GPU instances: Invalid Argument"),
    ];
    for (damage, profiles, expected) in cases {
        let mut machine = Machine::new(profiles);
        damage(&machine);
        let devices = machine.scan();
        let problem = devices[0].problem.clone().expect(expected);
        assert!(problem.reason.ends_with(expected) && !problem.remedy.is_empty(), "{expected}: {problem:?}");
        machine.calls();
        assert_eq!((devices.len(), machine.scan(), machine.calls()), (1, devices, String::new()), "{expected}");
    }
}

#[test]
fn the_first_scan_waits_only_for_gpus_that_pods_have() {
    let mut machine = Machine::new(&[]);
    let mut devices = device_inventory::scan(machine.folder.path());
    let allocated = devices.clone();
    assert!(!machine.nvidia.postpone(&mut devices, allocated.iter()));
    assert_eq!((&devices, machine.nvidia.next_scan()), (&allocated, None));

    assert!(machine.nvidia.postpone(&mut devices, [Device::default()].iter()));
    assert!(offered(&devices).is_empty() && devices[0].problem.is_none() && machine.calls().is_empty());
    assert!(machine.nvidia.next_scan().unwrap() <= Instant::now());
    assert_eq!(offered(&machine.scan()), [""]);
    assert_eq!(machine.nvidia.next_scan(), None);
}

#[test]
fn a_whole_gpu_needs_no_nvidia_smi() {
    let mut machine = Machine::new(&[]);
    machine.remove(SMI);
    assert_eq!(offered(&machine.scan()), [""]);
}

#[test]
fn a_failure_is_tried_again_after_ever_longer_delays() {
    let mut machine = Machine::new(&[]);
    machine.write("smi/lost", "");
    for seconds in [30, 60, 120] {
        assert!(offered(&machine.scan()).is_empty() && machine.calls().ends_with("-pm 1"));
        let next = machine.nvidia.next_scan().unwrap();
        assert!(next - machine.now >= Duration::from_secs(seconds));
        machine.now = next;
    }
    machine.remove("smi/lost");
    assert_eq!(offered(&machine.scan()), [""]);
    assert_eq!(machine.nvidia.next_scan(), None);
}

#[test]
fn instances_are_created_and_offered_in_the_place_of_their_gpu() {
    let profiles = ["1g.5gb+me", "3g.20gb"];
    let mut machine = Machine::new(&profiles);
    let devices = machine.scan();
    assert_eq!(offered(&devices), ["-mig-3g-20gb-1", "-mig-1g-5gb-me-2"]);
    assert!(machine.calls().ends_with("-mig 1; query; -pm 1; mig -cgi 3g.20gb,1g.5gb+me -C; query; mig -lgi"));
    assert_eq!(devices[0].used_by_machine, None);
    let small = &devices[2];
    assert_eq!((small.parent.as_deref(), small.profile.as_deref()), (Some(GPU), Some("1g.5gb+me")));
    let own = ["/dev/nvidia-caps/nvidia-cap291 236:291", "/dev/nvidia-caps/nvidia-cap292 236:292"].map(str::to_owned);
    assert_eq!(nodes(small), [&nodes(&devices[0])[..], &own].concat());
    assert_eq!(machine.nvidia.edits(small), machine.nvidia.edits(&devices[0]));

    machine.restart(&profiles);
    assert_eq!((machine.scan(), machine.calls()), (devices, "-pm 1; query; mig -lgi".to_owned()));
    machine.restart(&[]);
    assert_eq!(offered(&machine.scan()), [""]);
}

#[test]
fn a_gpu_in_use_is_changed_only_after_its_release() {
    for before in [&[][..], &["3g.20gb", "3g.20gb"]] {
        let mut machine = Machine::new(before);
        let allocated = machine.scan().pop().unwrap();
        machine.allocated.push(allocated.clone());
        machine.restart(&["7g.40gb"]);
        let devices = machine.scan();
        assert!(offered(&devices).is_empty() && machine.nvidia.is_waiting());
        assert_eq!(Device { unavailable: None, ..devices.last().unwrap().clone() }, allocated);
        assert!("-pm 1; query; mig -lgi".starts_with(&machine.calls()));
        machine.allocated.clear();
        assert_eq!(offered(&machine.scan()), ["-mig-7g-40gb-1"]);
        assert!(!machine.nvidia.is_waiting());
    }
}

#[test]
fn a_pod_finds_its_instance_again_after_a_reboot() {
    for mode_after_reboot in ["Enabled", "Disabled"] {
        let mut machine = Machine::new(&["3g.20gb"]);
        let devices = machine.scan();
        machine.allocated.push(devices[1].clone());
        machine.remove(INSTANCES);
        machine.write("smi/mode", mode_after_reboot);
        machine.restart(&["3g.20gb"]);
        assert_eq!(machine.scan(), devices);
    }
}

#[test]
fn an_instance_without_its_compute_instance_is_made_again() {
    let mut machine = Machine::new(&["3g.20gb"]);
    let devices = machine.scan();
    machine.remove(&format!("{INSTANCES}/gi1/ci0"));
    assert_eq!(machine.scan(), devices);
    assert!(machine.calls().contains("mig -dci; mig -dgi; mig -cgi 3g.20gb -C"));
}

#[test]
fn instances_share_the_fate_of_a_gpu_that_falls_off_the_bus() {
    let mut machine = Machine::new(&["3g.20gb"]);
    machine.scan();
    machine.calls();
    let mut devices = device_inventory::scan(machine.folder.path());
    let silent = Some(problem("it does not answer", ""));
    devices[0].problem.clone_from(&silent);
    let problems: Vec<_> = machine.complete(devices).into_iter().map(|device| device.problem).collect();
    assert_eq!((problems, machine.calls()), (vec![silent; 2], String::new()));
}
