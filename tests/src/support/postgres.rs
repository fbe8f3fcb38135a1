//! Debian's PostgreSQL as a container image, with a shell and a few tools, and the pods that run it.

use std::fs;

use anyhow::{Context as _, Result};
use serde_json::{Value, json};

use super::volumes;
use crate::context::Context;

const IMAGE: &str = "corten.local/postgres:17";
const PACKAGES: &[&str] = &["postgresql-17", "postgresql-client-17", "dash", "coreutils"];
const SHELL: &str = "usr/bin/dash";
const PROGRAMS: &[&str] = &[
    SHELL,
    "usr/bin/cat",
    "usr/bin/chmod",
    "usr/bin/df",
    "usr/bin/sleep",
    "usr/lib/postgresql/17/bin/initdb",
    "usr/lib/postgresql/17/bin/pg_amcheck",
    "usr/lib/postgresql/17/bin/pgbench",
    "usr/lib/postgresql/17/bin/postgres",
    "usr/lib/postgresql/17/bin/psql",
    "usr/lib/postgresql/17/lib/amcheck.so",
    "usr/lib/postgresql/17/lib/dict_snowball.so",
    "usr/lib/postgresql/17/lib/plpgsql.so",
];
/// The user and the group of every image that `image::oci` makes.
const USER: u32 = 65535;

/// The script of a server. `fsGroup` leaves the directory with a mode that PostgreSQL refuses. The image has no
/// writable place for a socket, and no compiler.
pub const SERVE: &str = "set -e
[ -d $PGDATA ] || initdb --auth=trust --data-checksums --no-locale
chmod 00700 $PGDATA
exec postgres -c listen_addresses= -k $PGHOST -c jit=off";

/// Builds the image and gives it to the nodes.
pub fn import(context: &Context) -> Result<()> {
    let mut files = vec![("etc/passwd".to_owned(), 0o644, format!("postgres:x:{USER}:{USER}::/:/bin/sh\n").into())];
    for (path, file) in image::with_libraries(PACKAGES, PROGRAMS, "usr/share/postgresql")? {
        let content = fs::read(&file).with_context(|| file.display().to_string())?;
        files.push((if path == SHELL { "bin/sh".to_owned() } else { path }, 0o755, content));
    }
    let archive = context.cluster.folder.join("postgres.tar");
    fs::write(&archive, image::oci::of_files(arch::NATIVE, IMAGE, "/bin/sh", &[], &files)?)?;
    context.cortenctl(&["image", "import", &archive.display().to_string()]).map(drop)
}

/// Returns the spec of a pod that runs a script with the volume `data`, which it lacks, at /data.
pub fn pod_spec(script: &str) -> Value {
    let env =
        [("PATH", "/usr/lib/postgresql/17/bin:/usr/bin:/bin"), ("PGDATA", "/data/postgres"), ("PGHOST", "@postgres")];
    json!({
        "terminationGracePeriodSeconds": 1,
        "automountServiceAccountToken": false,
        "securityContext": {"runAsNonRoot": true, "fsGroup": USER, "seccompProfile": {"type": "RuntimeDefault"}},
        "containers": [{
            "name": "main",
            "image": IMAGE,
            "args": ["-c", script],
            "env": env.map(|(name, value)| json!({"name": name, "value": value})),
            "securityContext": {"allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}},
            "volumeMounts": [{"name": "data", "mountPath": "/data"}],
        }],
    })
}

/// Returns a pod that runs a script once, with the claim of its own name at /data.
pub fn pod(name: &str, script: &str) -> Value {
    let mut spec = pod_spec(script);
    spec["restartPolicy"] = "Never".into();
    spec["volumes"] = json!([{"name": "data", "persistentVolumeClaim": {"claimName": name}}]);
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": "storage"}}, "spec": spec})
}

/// Runs a script in a pod.
pub fn shell(context: &Context, pod: &str, script: &str) -> Result<String> {
    Ok(context.kubectl_args(&["exec", pod, "--", "sh", "-c", script])?.trim().to_owned())
}

pub fn query(context: &Context, pod: &str, sql: &str) -> Result<String> {
    Ok(context.kubectl_args(&["exec", pod, "--", "psql", "-XAtc", sql])?.trim().to_owned())
}

pub fn wait_until_serving(context: &Context, pod: &str) -> Result<()> {
    volumes::wait(context, &format!("PostgreSQL in {pod}"), || query(context, pod, "select 1").map(drop))
}

/// Makes the tables of pgbench, with 100,000 accounts for each unit of scale.
pub fn fill(context: &Context, pod: &str, scale: u32) -> Result<()> {
    shell(context, pod, &format!("pgbench --initialize --quiet --init-steps=tGvp --scale={scale}")).map(drop)
}
