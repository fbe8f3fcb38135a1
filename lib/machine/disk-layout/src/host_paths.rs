//! The places on DATA for host paths that manifests expect to be writable.

/// Links of the root file system, each with its directory on DATA. No service looks for its programs there.
pub const LINKED: &[(&str, &str)] = &[
    ("/opt", "/var/opt"),
    // Not /var/mnt, which user volumes make read-only.
    ("/mnt", "/var/host/mnt"),
    ("/srv", "/var/host/srv"),
    ("/data", "/var/host/data"),
    ("/home", "/var/host/home"),
    ("/media", "/var/host/media"),
    ("/usr/local", "/var/host/usr/local"),
    // Calico installs a FlexVolume driver there.
    ("/usr/libexec/kubernetes", "/var/host/usr/libexec/kubernetes"),
];

/// Holds the entries of /etc that pods have asked for. The kubelet links each when a pod mounts it.
pub const ETC: &str = "/var/host/etc";
