//! A control plane made of local processes with its own PKI, for checks and benchmarks that need no real nodes.

use std::fs::{self, File};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use client::Client;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use pki::{Ca, IssueRequest, Usage};
use qemu::ports;
use tempfile::TempDir;
use tokio_rustls::rustls;

const TIMEOUT: Duration = Duration::from_secs(60);
const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

/// Storage backend of the API server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Store {
    Corten,
    /// With a quota of so many bytes.
    CortenWithQuota(usize),
    /// The host's etcd, which takes the same flags.
    Etcd,
}

impl Store {
    /// Chooses etcd for upstream's binaries and our store otherwise.
    pub fn of(programs: &Path) -> Store {
        if programs.is_dir() { Store::Etcd } else { Store::Corten }
    }
}

/// A control plane component that is a client of the API server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Component {
    ControllerManager,
    Scheduler,
}

impl Component {
    /// Returns the applet name.
    pub fn name(self) -> &'static str {
        match self {
            Component::ControllerManager => "kube-controller-manager",
            Component::Scheduler => "kube-scheduler",
        }
    }

    /// Returns the user it authenticates as.
    pub fn user(self) -> &'static str {
        match self {
            Component::ControllerManager => "system:kube-controller-manager",
            Component::Scheduler => "system:kube-scheduler",
        }
    }
}

/// The running processes, killed on drop.
pub struct Stack {
    folder: TempDir,
    ca: Ca,
    /// The front proxy CA.
    front: Ca,
    /// The binary and the arguments that the API server is started with.
    api: (PathBuf, Vec<String>),
    /// Multi-call binary or directory that provides controller manager and scheduler.
    pub components: PathBuf,
    children: Vec<(&'static str, Child)>,
    api_port: u16,
    /// Port of the scheduler's metrics.
    metrics_port: u16,
}

impl Stack {
    /// The multi-call binary, which is built beside this program.
    pub fn corten() -> Result<PathBuf> {
        Ok(std::env::current_exe()?.with_file_name("corten"))
    }

    /// Starts everything and waits until it is ready. `programs` is the multi-call binary, or a directory of upstream's
    /// programs, which run on etcd.
    pub async fn start(programs: &Path) -> Result<Stack> {
        let mut stack = Self::start_api_on(Store::of(programs), programs, &[], &[]).await?;
        let file = |name: &str| stack.path(name).display().to_string();
        let mut arguments = vec![
            format!("--kubeconfig={}", file("scheduler.conf")),
            "--leader-elect=false".to_owned(),
            "--bind-address=127.0.0.1".to_owned(),
            format!("--secure-port={}", stack.metrics_port),
            format!("--tls-cert-file={}", file("server.crt")),
            format!("--tls-private-key-file={}", file("server.key")),
            format!("--client-ca-file={}", file("ca.crt")),
        ];
        if programs.is_dir() {
            // Upstream's scheduler defaults to 50 QPS; its own benchmarks use these limits.
            arguments.extend(["--kube-api-qps=5000", "--kube-api-burst=5000"].map(str::to_owned));
        }
        stack.spawn(programs, "kube-scheduler", &arguments)?;
        stack.ready(&stack.scheduler()?).await?;
        Ok(stack)
    }

    /// Starts a component that the stack owns.
    pub fn start_component(&mut self, component: Component) -> Result<()> {
        self.start_component_with(component, &[])
    }

    pub fn start_component_with(&mut self, component: Component, more: &[&str]) -> Result<()> {
        let child = self.spawn_component(component, self.api_port, &[&["--leader-elect=false"], more].concat())?;
        self.children.push((component.name(), child));
        Ok(())
    }

    /// Starts a component that the caller owns, pointed at an API server on this local port.
    pub fn spawn_component(&self, component: Component, port: u16, more: &[&str]) -> Result<Child> {
        let file = |name: &str| self.path(name).display().to_string();
        let user = component.user().replace(':', "-");
        self.issue(&user, component.user(), &[], Usage::Client)?;
        let name = component.name();
        fs::write(self.path(&format!("{name}.conf")), kubeconfig(port, &user))?;
        let mut command = applet(&self.components, name);
        command.arg(format!("--kubeconfig={}", file(&format!("{name}.conf"))));
        if !more.iter().any(|flag| flag.starts_with("--secure-port=")) {
            command.arg("--secure-port=0");
        }
        if component == Component::ControllerManager {
            let root_ca = format!("--root-ca-file={}", file("ca.crt"));
            command.args([root_ca, "--use-service-account-credentials=true".to_owned()]);
        }
        let log = File::options().create(true).append(true).open(self.path(&format!("{name}.log")))?;
        let command = command.args(more).stdout(log.try_clone()?).stderr(log);
        command.spawn().with_context(|| format!("{command:?}"))
    }

    /// Returns the last lines of a component's log.
    pub fn log_tail(&self, component: Component) -> String {
        let log = fs::read_to_string(self.path(&format!("{}.log", component.name()))).unwrap_or_default();
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(20)..].join("\n")
    }

    /// Starts the store and an API server with extra flags, and waits until it is ready. `files` (name and content) are
    /// written to the directory that `{folder}` expands to in both.
    pub async fn start_api(corten: &Path, more: &[String], files: &[(&str, &str)]) -> Result<Stack> {
        Self::start_api_on(Store::Corten, corten, more, files).await
    }

    /// Like [`Self::start_api`] with a choice of store. `corten` may be a directory of upstream binaries.
    pub async fn start_api_on(kind: Store, corten: &Path, more: &[String], files: &[(&str, &str)]) -> Result<Stack> {
        ensure!(corten.exists(), "{} is not built; run cargo build --workspace --bins", corten.display());
        let folder = tempfile::tempdir().context("creating a temporary directory")?;
        let ports = [ports::free()?, ports::free()?, ports::free()?, ports::free()?];
        let [store, peer, api_port, metrics_port] = ports;
        let ca = Ca::generate("bench")?;
        let front = Ca::generate("front")?;
        let mut stack = Stack {
            folder,
            ca,
            front,
            api: Default::default(),
            components: corten.to_owned(),
            children: Vec::new(),
            api_port,
            metrics_port,
        };
        stack.write_credentials()?;
        let (mut program, name) = match kind {
            Store::Corten | Store::CortenWithQuota(_) => (applet(corten, "store"), "store"),
            Store::Etcd => (Command::new("etcd"), "etcd"),
        };
        if let Store::CortenWithQuota(bytes) = kind {
            program.arg(format!("--quota-backend-bytes={bytes}"));
        }
        stack.run(
            program.args([
                format!("--data-dir={}", stack.path("store").display()),
                format!("--listen-client-urls=http://127.0.0.1:{store}"),
                format!("--advertise-client-urls=http://127.0.0.1:{store}"),
                format!("--listen-peer-urls=http://127.0.0.1:{peer}"),
                format!("--initial-advertise-peer-urls=http://127.0.0.1:{peer}"),
                format!("--initial-cluster=default=http://127.0.0.1:{peer}"),
            ]),
            name,
        )?;
        let file = |name: &str| stack.path(name).display().to_string();
        let mut arguments = vec![
            format!("--etcd-servers=http://127.0.0.1:{store}"),
            "--bind-address=127.0.0.1".to_owned(),
            "--advertise-address=192.0.2.1".to_owned(),
            format!("--secure-port={api_port}"),
            format!("--tls-cert-file={}", file("server.crt")),
            format!("--tls-private-key-file={}", file("server.key")),
            format!("--client-ca-file={}", file("ca.crt")),
            format!("--service-account-key-file={}", file("sa.pub")),
            format!("--service-account-signing-key-file={}", file("sa.key")),
        ];
        if corten.is_dir() {
            // Upstream has no default for this flag.
            arguments.push("--service-account-issuer=https://kubernetes.default.svc".to_owned());
        }
        let own = stack.folder.path().display().to_string();
        arguments.extend(more.iter().map(|a| a.replace("{folder}", &own)));
        stack.api = (corten.to_owned(), arguments);
        for (name, text) in files {
            stack.write(name, &text.replace("{folder}", &own))?;
        }
        stack.run_api().await?;
        Ok(stack)
    }

    /// Starts the API server, or restarts it after [`Self::stop_api`].
    pub async fn run_api(&mut self) -> Result<()> {
        self.spawn_api()?;
        self.ready(&self.client()?).await
    }

    /// Like [`Self::run_api`], without waiting until it is ready.
    pub fn spawn_api(&mut self) -> Result<()> {
        let (corten, arguments) = self.api.clone();
        self.spawn(&corten, "kube-apiserver", &arguments)
    }

    /// Replaces the API server with that of `programs`, on the same store and with the same flags.
    pub async fn replace_api(&mut self, programs: &Path) -> Result<()> {
        tokio::task::block_in_place(|| self.stop_api())?;
        programs.clone_into(&mut self.api.0);
        self.run_api().await
    }

    /// Starts a further API server on the same store, without waiting for it.
    pub fn add_api(&mut self) -> Result<SocketAddr> {
        let (corten, mut arguments) = self.api.clone();
        let port = ports::free()?;
        arguments.retain(|argument| !argument.starts_with("--secure-port="));
        arguments.push(format!("--secure-port={port}"));
        self.run(applet(&corten, "kube-apiserver").args(arguments), "further-apiserver")?;
        Ok((LOOPBACK, port).into())
    }

    /// Returns the flags for the API server's next start.
    pub fn api_arguments(&mut self) -> &mut Vec<String> {
        &mut self.api.1
    }

    /// Puts a file into the processes' directory.
    pub fn write(&self, name: &str, text: &str) -> Result<()> {
        Ok(fs::write(self.path(name), text)?)
    }

    /// The directory of the store's files.
    pub fn store_folder(&self) -> PathBuf {
        self.path("store")
    }

    pub fn api_address(&self) -> SocketAddr {
        (LOOPBACK, self.api_port).into()
    }

    /// Returns a TLS configuration with a client certificate for this user.
    pub fn tls_of(&self, user: &str, groups: &[&str]) -> Result<Arc<rustls::ClientConfig>> {
        let file = user.replace(':', "-");
        self.issue(&file, user, groups, Usage::Client)?;
        let [certificate, key] = ["crt", "key"].map(|end| self.path(&format!("{file}.{end}")));
        Ok(daemon::tls::client_config(&self.path("ca.crt"), Some((&certificate, &key)))?)
    }

    /// Like [`Self::tls_of`], with a certificate that expires after `lifetime`.
    pub fn tls_expiring(&self, user: &str, groups: &[&str], lifetime: Duration) -> Result<Arc<rustls::ClientConfig>> {
        let key = pki::KeyPair::generate()?;
        let issue_request = IssueRequest {
            common_name: user.to_owned(),
            organizations: groups.iter().map(|g| (*g).to_owned()).collect(),
            ..IssueRequest::default()
        };
        let requested = pki::Requested::from_pem(&pki::csr_for(&key, &issue_request)?)?;
        let uses = pki::Uses { digital_signature: true, client_auth: true, ..pki::Uses::default() };
        let certificate = self.ca.grant(&requested, uses, pki::now() + i64::try_from(lifetime.as_secs())?)?;
        self.write("ending.crt", &certificate)?;
        self.write("ending.key", key.private_pem())?;
        let [certificate, key] = ["ending.crt", "ending.key"].map(|name| self.path(name));
        Ok(daemon::tls::client_config(&self.path("ca.crt"), Some((&certificate, &key)))?)
    }

    /// Returns a TLS configuration with a front proxy certificate.
    pub fn tls_front_proxy(&self, name: &str) -> Result<Arc<rustls::ClientConfig>> {
        self.tls_by(&self.front, name, &[])
    }

    /// Returns a TLS configuration with a certificate from an untrusted CA of the same name.
    pub fn tls_untrusted(&self, user: &str, groups: &[&str]) -> Result<Arc<rustls::ClientConfig>> {
        self.tls_by(&Ca::generate("bench")?, user, groups)
    }

    fn tls_by(&self, ca: &Ca, user: &str, groups: &[&str]) -> Result<Arc<rustls::ClientConfig>> {
        let file = format!("by-another-{user}");
        self.issue_by(ca, &file, user, groups, Usage::Client)?;
        let [certificate, key] = ["crt", "key"].map(|end| self.path(&format!("{file}.{end}")));
        Ok(daemon::tls::client_config(&self.path("ca.crt"), Some((&certificate, &key)))?)
    }

    /// TLS without a certificate.
    pub fn tls_anonymous(&self) -> Result<Arc<rustls::ClientConfig>> {
        Ok(daemon::tls::client_config(&self.path("ca.crt"), None)?)
    }

    /// Stops the API server gracefully and returns its exit status.
    pub fn stop_api(&mut self) -> Result<std::process::ExitStatus> {
        let at = self.children.iter().position(|(name, _)| *name == "kube-apiserver");
        let (_, mut child) = self.children.remove(at.context("there is no API server")?);
        kill(Pid::from_raw(i32::try_from(child.id())?), Signal::SIGTERM)?;
        Ok(child.wait()?)
    }

    /// Kills a process, as a power cut does.
    pub fn kill(&mut self, name: &str) -> Result<()> {
        let at = self.children.iter().position(|(own, _)| *own == name).with_context(|| format!("no {name}"))?;
        let (_, mut child) = self.children.remove(at);
        child.kill()?;
        Ok(child.wait().map(drop)?)
    }

    /// A client with a new certificate of this user, and connections of its own.
    pub fn client_as(&self, user: &str, group: &str) -> Result<Client> {
        self.issue("user", user, &[group], Usage::Client)?;
        fs::write(self.path("user.conf"), kubeconfig(self.api_port, "user"))?;
        // Unlike other clients, it keeps this certificate when the files change.
        Ok(Client::for_server(&self.path("user.conf"), &format!("https://{}", self.api_address()))?)
    }

    /// The administrator's client; each call opens connections of its own.
    pub fn client(&self) -> Result<Client> {
        self.client_of(self.api_port, "admin.conf")
    }

    /// A client of the scheduler's own endpoints.
    pub fn scheduler(&self) -> Result<Client> {
        self.client_of(self.metrics_port, "metrics.conf")
    }

    pub fn pid(&self, name: &str) -> Result<u32> {
        let (_, child) = self.children.iter().find(|(own, _)| *own == name).with_context(|| format!("no {name}"))?;
        Ok(child.id())
    }

    /// Resident memory of each process in MiB.
    pub fn memory(&self) -> Vec<(&'static str, u64)> {
        self.children.iter().map(|(name, child)| (*name, resident_mib(child.id()))).collect()
    }

    /// Returns resident and anonymous memory per process, in MiB.
    pub fn memory_in_detail(&self) -> Vec<(&'static str, [u64; 2])> {
        let of = |child: &Child| [resident_mib(child.id()), anonymous_mib(child.id())];
        self.children.iter().map(|(name, child)| (*name, of(child))).collect()
    }

    /// Returns the CPU seconds used by each process.
    pub fn cpu_usage(&self) -> Vec<(&'static str, f64)> {
        self.children.iter().map(|(name, child)| (*name, cpu_seconds(format!("/proc/{}", child.id())))).collect()
    }

    /// Writes the kubeconfig `name` for a local port and returns an admin client.
    pub fn client_of(&self, port: u16, name: &str) -> Result<Client> {
        let path = self.path(name);
        fs::write(&path, kubeconfig(port, "admin"))?;
        Client::from_kubeconfig(&path).with_context(|| path.display().to_string())
    }

    /// Returns a path in the stack's directory, such as `ca.crt`, `admin.crt`, `admin.key` or `admin.conf`.
    pub fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn write_credentials(&self) -> Result<()> {
        fs::write(self.path("ca.crt"), self.ca.cert_pem())?;
        fs::write(self.path("front-ca.crt"), self.front.cert_pem())?;
        let who = [
            ("server", "kube-apiserver", [].as_slice(), Usage::Server),
            ("admin", "bench", &["system:masters"], Usage::Client),
            ("scheduler", "system:kube-scheduler", &[], Usage::Client),
        ];
        for (file, name, groups, usage) in who {
            self.issue(file, name, groups, usage)?;
        }
        let key = pki::service_account_key()?;
        fs::write(self.path("sa.key"), key.private_pem())?;
        fs::write(self.path("sa.pub"), key.public_pem())?;
        fs::write(self.path("scheduler.conf"), kubeconfig(self.api_port, "scheduler"))?;
        Ok(())
    }

    fn issue(&self, file: &str, name: &str, groups: &[&str], usage: Usage) -> Result<()> {
        self.issue_by(&self.ca, file, name, groups, usage)
    }

    fn issue_by(&self, ca: &Ca, file: &str, name: &str, groups: &[&str], usage: Usage) -> Result<()> {
        let issued = ca.issue(IssueRequest {
            common_name: name.to_owned(),
            organizations: groups.iter().map(|g| (*g).to_owned()).collect(),
            ips: vec![LOOPBACK],
            usage,
            valid_for_days: 2,
            ..IssueRequest::default()
        })?;
        fs::write(self.path(&format!("{file}.crt")), issued.cert_pem)?;
        fs::write(self.path(&format!("{file}.key")), issued.key_pem)?;
        Ok(())
    }

    fn spawn(&mut self, corten: &Path, name: &'static str, arguments: &[String]) -> Result<()> {
        self.run(applet(corten, name).args(arguments), name)
    }

    fn run(&mut self, command: &mut Command, name: &'static str) -> Result<()> {
        let log = File::create(self.path(&format!("{name}.log")))?;
        let child = command.stdout(log.try_clone()?).stderr(log).spawn().with_context(|| format!("{command:?}"))?;
        self.children.push((name, child));
        Ok(())
    }

    /// Waits for /readyz; the timeout error includes the ends of the logs.
    async fn ready(&self, client: &Client) -> Result<()> {
        let waiting = async {
            while client.get_text("/readyz").await.is_err() {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        if tokio::time::timeout(TIMEOUT, waiting).await.is_ok() {
            return Ok(());
        }
        let last = |(name, _): &(&str, Child)| {
            let log = fs::read_to_string(self.path(&format!("{name}.log"))).unwrap_or_default();
            format!("{name}: {}", log.lines().last().unwrap_or("its log is empty"))
        };
        // Show all logs, since a dependency may be what failed.
        anyhow::bail!("not ready:\n{}", self.children.iter().map(last).collect::<Vec<_>>().join("\n"))
    }
}

impl Drop for Stack {
    fn drop(&mut self) {
        for (_, child) in self.children.iter_mut().rev() {
            // The process may have exited already.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// Builds the command for an applet of the multi-call binary, or for an upstream binary in a directory.
pub fn applet(programs: &Path, name: &str) -> Command {
    if programs.is_dir() {
        return Command::new(programs.join(name));
    }
    let mut command = Command::new(programs);
    command.arg(name);
    command
}

fn kubeconfig(port: u16, user: &str) -> String {
    format!(
        "apiVersion: v1\nkind: Config\ncurrent-context: bench\ncontexts:\n- name: bench\n  context: {{cluster: bench, user: {user}}}\n\
         clusters:\n- name: bench\n  cluster: {{server: 'https://127.0.0.1:{port}', certificate-authority: ca.crt}}\n\
         users:\n- name: {user}\n  user: {{client-certificate: {user}.crt, client-key: {user}.key}}\n"
    )
}

/// Resident memory of a process in MiB; 0 if it is gone.
pub fn resident_mib(pid: u32) -> u64 {
    memory_mib(pid, "VmRSS:")
}

/// Returns the anonymous resident memory in MiB; see proc_pid_status(5).
pub fn anonymous_mib(pid: u32) -> u64 {
    memory_mib(pid, "RssAnon:")
}

/// Returns the proportional, the anonymous and the whole resident memory in MB. Our processes share the pages of one
/// program, so only the first adds up over a machine, and it is the one that targets refer to.
pub fn memory_mb(pid: u32) -> Result<[f64; 3]> {
    memory_mb_at(format!("/proc/{pid}"))
}

/// Like [`memory_mb`], for the process with this folder in /proc.
pub fn memory_mb_at(process: impl AsRef<Path>) -> Result<[f64; 3]> {
    let rollup = fs::read_to_string(process.as_ref().join("smaps_rollup"))?;
    Ok(["Pss:", "Anonymous:", "Rss:"].map(|field| {
        let kib = rollup.lines().find_map(|line| line.strip_prefix(field)?.split_whitespace().next()?.parse().ok());
        kib.unwrap_or(f64::NAN) * 1024.0 / 1e6
    }))
}

fn memory_mib(pid: u32, field: &str) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix(field));
    line.and_then(|line| line.split_whitespace().next()?.parse::<u64>().ok()).unwrap_or(0) / 1024
}

/// Returns the CPU seconds used by the process with this folder in /proc; 0 if it is gone.
pub fn cpu_seconds(process: impl AsRef<Path>) -> f64 {
    let stat = fs::read_to_string(process.as_ref().join("stat")).unwrap_or_default();
    let fields: Vec<&str> = stat.rsplit(')').next().unwrap_or_default().split_whitespace().collect();
    // utime and stime, in hundredths of a second on every Linux that runs this.
    let ticks: f64 = [11, 12].iter().filter_map(|at| fields.get(*at)?.parse::<f64>().ok()).sum();
    ticks / 100.0
}
