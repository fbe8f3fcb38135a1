//! The form on the console with which an administrator gives a machine an address when there is no DHCP server.
//!
//! The form asks one question on each line and leaves the editing to the kernel's terminal driver, so it works on any
//! serial line. It starts only when someone types [`KEYWORD`], so noise on the line changes nothing.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::time::Duration;

use machine_config::{InitialNetwork, NetworkForm};
use nix::fcntl::OFlag;
use nix::unistd;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::initial_network;
use crate::config::initial_network::ENTERED;
use crate::host::files::{self, Entry};
use crate::machine::Machine;
use crate::subsystems::network::snapshot::{self, Snapshot};

const KEYWORD: &str = "network";
const HINT: &str = "To set up the network by hand, type `network` and press Enter.\n";
/// The virtual terminal of the form. The first has the boot messages, and the second has the dashboard.
const DISPLAY: &str = "tty3";
/// The pause before a terminal is opened again, which keeps a line that hangs up at once from taking all the CPU.
const REOPEN_DELAY: Duration = Duration::from_secs(1);

/// Offers the form on the display and on the serial consoles, until the future is dropped.
pub(super) async fn offer(machine: &Machine) -> ! {
    if machine.owns_kernel {
        let active = std::fs::read_to_string(machine.paths.at("/sys/class/tty/console/active")).unwrap_or_default();
        let command_line = machine.paths.kernel_command_line();
        let mut serving = Vec::new();
        for name in terminals(&active, &command_line) {
            serving.push(serve(machine, name));
        }
        futures_util::future::join_all(serving).await;
    }
    std::future::pending().await
}

/// Lists the terminals for the form. `active` names the kernel's consoles, among which a virtual terminal is `ttyN`.
fn terminals(active: &str, command_line: &str) -> Vec<String> {
    let is_virtual = |name: &str| name.strip_prefix("tty").is_some_and(|number| number.parse::<u8>().is_ok());
    let serial = active.split_ascii_whitespace().filter(|name| !is_virtual(name));
    let mut names: Vec<String> = serial.map(str::to_owned).collect();
    // The kernel does not list a port to which the console has been moved.
    if let Some(port) = disk_layout::serial::Changes::parse(command_line).open
        && !names.contains(&port.name)
    {
        names.push(port.name);
    }
    names.push(DISPLAY.to_owned());
    names
}

/// Serves one terminal. Returns if the terminal is missing or broken.
async fn serve(machine: &Machine, name: String) {
    let device = machine.paths.at("/dev").join(&name);
    let Err(error) = keep_open(machine, &device).await;
    tracing::info!("no network form on {name}: {error}");
}

/// Starts again whenever the input ends, which means either Ctrl+D or a hangup. Only a new descriptor works after a
/// hangup. The old one stays open until then, because closing it would discard what is typed meanwhile.
async fn keep_open(machine: &Machine, device: &Path) -> io::Result<!> {
    let mut terminal = Terminal::open(device)?;
    loop {
        let Err(error) = converse(machine, &terminal).await;
        if error.kind() != ErrorKind::UnexpectedEof {
            return Err(error);
        }
        tokio::time::sleep(REOPEN_DELAY).await;
        terminal = Terminal::open(device)?;
    }
}

async fn converse(machine: &Machine, terminal: &Terminal) -> io::Result<!> {
    terminal.write(HINT).await?;
    loop {
        // Other input gets no reply, because a line that echoes would otherwise never fall silent.
        if terminal.read_line().await? != KEYWORD {
            continue;
        }
        let cards = list_cards(machine, terminal).await?;
        let outcome = match InitialNetwork::from_form(&fill_in(terminal, &cards).await?) {
            Ok(initial) => {
                apply(machine, initial);
                "The settings are in effect.".to_owned()
            }
            Err(problems) => format!("{problems}\nNothing has changed."),
        };
        terminal.write(&format!("{outcome}\n{HINT}")).await?;
    }
}

fn apply(machine: &Machine, initial: InitialNetwork) {
    if let Err(error) = files::write_all(&machine.paths, &[Entry::public(ENTERED, initial.to_json())]) {
        tracing::warn!("{error}");
    }
    initial_network::publish(machine, Ok(Some(initial)));
}

/// Prints a line for each NIC, and returns their names.
async fn list_cards(machine: &Machine, terminal: &Terminal) -> io::Result<Vec<String>> {
    let handle = netlink::Handle::new().map_err(io::Error::other)?;
    let found = Snapshot::read(&handle, &machine.paths).await.map_err(io::Error::other)?;
    let mut names = Vec::new();
    for link in &found.links {
        let Some(nic) = found.nics.get(&link.index) else { continue };
        let state = snapshot::state(link);
        let line =
            format!("  {:<6} {}  {state:<10}  {} {}\n", link.name, nic.hardware_address, nic.bus_path, nic.driver);
        terminal.write(&line).await?;
        names.push(link.name.clone());
    }
    Ok(names)
}

/// Asks the questions that apply. `cards` are the names of the machine's NICs.
async fn fill_in(terminal: &Terminal, cards: &[String]) -> io::Result<NetworkForm> {
    let mut form = NetworkForm::default();
    terminal.write("Press Ctrl+D to cancel.\n").await?;
    loop {
        form.cards = words(&terminal.ask("Network interface, or several for a bond").await?);
        let Some(unknown) = form.cards.iter().find(|name| !cards.contains(name)) else { break };
        let complaint = format!("There is no network interface {unknown:?}.\n");
        terminal.write(&complaint).await?;
    }
    if form.cards.len() > 1 {
        form.bond_mode = terminal.ask("Bond mode, such as 802.3ad or active-backup").await?;
    }
    form.vlan = terminal.ask("VLAN ID (empty for none)").await?;
    form.address = terminal.ask("Address, such as 192.0.2.10/24 (empty for DHCP)").await?;
    if !form.address.is_empty() {
        form.gateway = terminal.ask("Gateway (empty for none)").await?;
        form.nameservers = words(&terminal.ask("DNS servers (empty for none)").await?);
    }
    Ok(form)
}

fn words(answer: &str) -> Vec<String> {
    answer.split([' ', ',']).filter(|word| !word.is_empty()).map(str::to_owned).collect()
}

/// A terminal in canonical mode, in which each read returns at most one line.
struct Terminal(AsyncFd<OwnedFd>);

impl Terminal {
    fn open(device: &Path) -> io::Result<Self> {
        // O_NOCTTY keeps Ctrl+C from sending a signal to machined.
        let flags = OFlag::O_NOCTTY | OFlag::O_NONBLOCK;
        let file = File::options().read(true).write(true).custom_flags(flags.bits()).open(device)?;
        Ok(Self(daemon::fs::register(file.into(), Interest::READABLE | Interest::WRITABLE)?))
    }

    async fn write(&self, text: &str) -> io::Result<()> {
        let mut rest = text.as_bytes();
        while !rest.is_empty() {
            let written = self.0.async_io(Interest::WRITABLE, |fd| Ok(unistd::write(fd, rest)?)).await?;
            if written == 0 {
                return Err(ErrorKind::WriteZero.into());
            }
            rest = &rest[written..];
        }
        Ok(())
    }

    /// Returns the next line without the white space around it.
    async fn read_line(&self) -> io::Result<String> {
        // This is the longest line that the terminal driver accepts.
        let mut line = vec![0u8; 4096];
        let length = self.0.async_io(Interest::READABLE, |fd| Ok(unistd::read(fd, &mut line)?)).await?;
        if length == 0 {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        Ok(String::from_utf8_lossy(&line[..length]).trim().to_owned())
    }

    async fn ask(&self, question: &str) -> io::Result<String> {
        self.write(&format!("{question}: ")).await?;
        self.read_line().await
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use nix::pty::openpty;
    use nix::unistd::ttyname;

    use super::*;

    #[test]
    fn the_form_is_on_serial_consoles_and_on_its_own_virtual_terminal() {
        for (active, added, expected) in [
            ("tty0 ttyS0 hvc0\n", "console=hvc0", "ttyS0 hvc0 tty3"),
            ("tty0\n", "console=ttyS1,115200 console=uart8250,io,0x2f8,115200", "ttyS1 tty3"),
            ("tty0\n", "corten.serial=off", "tty3"),
        ] {
            let command_line = format!("console=tty0 console=ttyS0,115200 {added}");
            assert_eq!(terminals(active, &command_line).join(" "), expected, "{added}");
        }
    }

    /// Types `keys` on a pseudo-terminal of a machine with the cards eth0 and eth1.
    async fn type_in(keys: &str) -> io::Result<NetworkForm> {
        let pty = openpty(None, None).unwrap();
        let terminal = Terminal::open(&ttyname(&pty.slave).unwrap()).unwrap();
        let mut keyboard = File::from(pty.master);
        keyboard.write_all(keys.as_bytes()).unwrap();
        let cards = words("eth0 eth1");
        tokio::time::timeout(Duration::from_secs(30), fill_in(&terminal, &cards)).await.unwrap()
    }

    #[tokio::test]
    async fn only_the_questions_that_apply_are_asked() {
        // The first answer names no card of the machine, and the second is corrected with the erase key.
        let dhcp = NetworkForm { cards: words("eth1"), ..NetworkForm::default() };
        assert_eq!(type_in("eth7\reth0\x7f1\r\r\r").await.unwrap(), dhcp);
        let bond = NetworkForm {
            cards: words("eth0 eth1"),
            bond_mode: "802.3ad".to_owned(),
            vlan: "7".to_owned(),
            address: "192.0.2.5/32".to_owned(),
            gateway: "10.0.0.1".to_owned(),
            nameservers: words("192.0.2.53"),
        };
        assert_eq!(type_in("eth0, eth1\r802.3ad\r7\r192.0.2.5/32\r10.0.0.1\r192.0.2.53\r").await.unwrap(), bond);
        assert_eq!(type_in("eth0\r\x04").await.unwrap_err().kind(), ErrorKind::UnexpectedEof);
    }
}
