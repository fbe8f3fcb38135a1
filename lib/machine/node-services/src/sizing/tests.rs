//! Tests how the threads, caches and limits of each service follow from the machine's size and from flags, and that
//! the guide `docs/cluster/sizing.md` shows the same values.

use super::*;

const GUIDE: &str = include_str!("../../../../../docs/cluster/sizing.md");

fn spec(name: &str) -> &'static Spec {
    SERVICES.iter().find(|spec| spec.name == name).unwrap()
}

/// Sizes the service `name` for a machine with these CPU cores and this memory. `args` has space-separated flags.
fn size(name: &str, cores: u64, gibibytes: u64, args: &str) -> Size {
    let (overrides, _) = Overrides::parse(spec(name), args.split(' ')).unwrap();
    spec(name).size(Capacity { cores, memory: gibibytes << 30 }, overrides)
}

#[test]
fn sizes_are_those_of_the_guide() {
    for spec in SERVICES {
        // The guide's four example machines, as CPUs and GiB of memory.
        let sizes =
            [(2, 2), (16, 64), (64, 256), (1024, 8192)].map(|(cores, memory)| size(spec.name, cores, memory, ""));
        for (what, values) in [
            ("threads", sizes.map(|size| size.threads)),
            ("cache, MiB", sizes.map(|size| size.cache >> 20)),
            ("connections", sizes.map(|size| size.connections)),
            ("descriptors", sizes.map(|size| size.open_files as usize)),
            ("quota, GiB", sizes.map(|size| (size.quota >> 30) as usize)),
        ] {
            let row = format!("| {} | {what} | {} |", spec.name, values.map(|value| value.to_string()).join(" | "));
            // The guide has a row only for values that exceed 1 on the largest machine.
            assert_eq!(GUIDE.contains(&row), values[3] > 1, "{row}");
        }
        assert_eq!(size(spec.name, 1, 1, "").threads, 1);
    }
    for Flag { field, name, .. } in FLAGS {
        assert!(GUIDE.contains(&format!("| `{field}` | `{name}` |")), "{name}");
    }
}

#[test]
fn memory_limits_grow_with_the_machine() {
    // In order: 90 % of 100 GiB, the minimum limit, and a service without a limit.
    assert_eq!(size("kube-apiserver", 2, 100, "").memory_limit, Some(90 << 30));
    assert_eq!(size("cluster-dns", 2, 1, "").memory_limit, Some(512 << 20));
    assert_eq!(size("containerd", 2, 1, "").memory_limit, None);
}

#[test]
fn flags_override_computed_sizes_and_malloc_arenas_default_to_the_thread_count() {
    let store = size("store", 2, 2, "--worker-threads=9 --cache-bytes=2097152 --memory-limit-bytes=1073741824");
    let cache = 2 << 20;
    let memory_limit = Some(1 << 30);
    // No flag sets the quota, so it has the default for this machine.
    let quota = 2 << 30;
    assert_eq!(store, Size { threads: 9, arenas: 9, cache, connections: 0, open_files: 0, quota, memory_limit });
    // No flag sets the threads, so the 32 threads follow from the 64 cores.
    let gateway = size("gateway", 64, 256, "--malloc-arenas=3 --max-connections=2000");
    assert_eq!([gateway.threads, gateway.arenas, gateway.connections], [32, 3, 2000]);
}

#[test]
fn other_arguments_are_left_to_the_service_and_bad_values_are_refused() {
    // The kubelet has no cache to size, so `--cache-bytes` is passed on like any other argument.
    let (overrides, others) =
        Overrides::parse(spec("kubelet"), ["-v", "--worker-threads=3", "--cache-bytes=1"]).unwrap();
    assert_eq!(overrides.to_args(), ["--worker-threads=3"]);
    assert_eq!(others, ["-v", "--cache-bytes=1"]);
    for arg in ["--worker-threads", "--worker-threads=0", "--worker-threads=all"] {
        let error = Overrides::parse(spec("kubelet"), [arg]).unwrap_err();
        assert_eq!(error.to_string(), "expected --worker-threads=N with a whole number from 1 to 256");
    }
}
