//! The only program of the image that tests run in pods: a small web server, and the client tools a test needs inside a
//! pod.
//!
//! Owns: nothing. Must never: need a file at run time, or become part of the OS image. It links statically and needs no
//! file in its image; that is also why it resolves names itself ([`dns`]): glibc's resolver loads libraries.
#![allow(clippy::disallowed_methods, reason = "a test program may block")]

mod connectivity;
mod datagram;
mod devices;
mod dns;
mod exposure;
mod grpc;
mod http;
mod journal;
mod load;
mod node;
mod relay;
mod url;

use std::process::ExitCode;

const USAGE: &str = "usage: test-web serve [--port N] [--text TEXT]   answer GET / with the host name (or TEXT)
       test-web grpc PORT                        serve gRPC health checks; all services are healthy except \"ill\"
       test-web relay PORT ADDRESS:PORT          forward TCP connections
       test-web listen PROTOCOL:PORT...          answer probes (tcp, udp, sctp) with host name and client address
       test-web probe [--size N] [--timeout MS] [--pause MS] PROTOCOL:ADDRESS:PORT...
                                                 try all at once; print ok and the answer, refused, timeout or error
       test-web probe -                          do so for each line of arguments on the input
       test-web get URL                          print the body; exit code 1 unless the status is 2xx
       test-web forge TO PORT SOURCE...          send datagrams with these spoofed sources, then a genuine one
       test-web hear PORT                        print the payloads received between two genuine datagrams
       test-web resolve NAME|ADDRESS             print the addresses, or the names, one per line
       test-web sleep                            wait for SIGTERM
       test-web linger SECONDS                   wait for a child that runs this long, as a shell does
       test-web abandon CODE                     exit with this code, and leave a child that holds the output open
       test-web caught                           wait for a signal and leave its name as the termination message
       test-web stubborn                         survive SIGTERM, and leave its Unix time as the termination message
       test-web shout                            write lines forever, a megabyte a second
       test-web hoard PATH MIB                   write a file of that size, and wait
       test-web journal PATH ORIGIN              append numbered records forever, and print each once it is synced
       test-web crowd                            start threads up to the limit, print their number, and wait
       test-web devices                          print environment and device nodes as far as they may be used, and wait
       test-web env [NAME]                       print one or all environment variables
       test-web echo                             print the input
       test-web cat PATH...                      print files, one after the other
       test-web stat PATH...                     print mode, owner and group of each
       test-web write PATH TEXT                  write a file
       test-web overwrite PATH MIB               write that much of a file in place, and sync it
       test-web install PATH                     write the input to a file that can run
       test-web remove PATH                      remove a file
       test-web exit CODE                        exit with this code
privileged, in the node's process and network namespaces:
       test-web node content                     list processes, interfaces, mounts, cgroups and rules
       test-web node exposure FOLDER...          print arguments, open ports, and the modes of files there
       test-web node ipmi NETFN COMMAND BYTE...  send a request to the BMC; the numbers are decimal
       test-web node kill NAME                   kill its processes of this name
       test-web node strike VICTIM MS NUMBER     kill a process of this name, or one shim of a CHURN pod, after a while
       test-web node fill FOLDER SECONDS         fill a disk completely for this long
       test-web node swap PATH MIB               enable swap on a new file";

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let words: Vec<&str> = args.iter().map(String::as_str).collect();
    let patient =
        matches!(words.as_slice(), [] | ["serve" | "grpc" | "relay" | "listen" | "sleep" | "devices" | "journal", ..]);
    let ready = if patient { exit_on_sigterm() } else { Ok(()) };
    match ready.and_then(|()| run(&words)) {
        Ok(code) => code,
        Err(error) => {
            eprintln!("test-web: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Exits on SIGTERM. PID 1 of a container does not receive unhandled signals, so it would otherwise run until the grace
/// period ends.
fn exit_on_sigterm() -> Result<(), String> {
    let signals = nix::sys::signal::SigSet::from(nix::sys::signal::Signal::SIGTERM);
    signals.thread_block().map_err(|e| e.to_string())?;
    std::thread::spawn(move || {
        if signals.wait().is_ok() {
            std::process::exit(0);
        }
    });
    Ok(())
}

fn run(words: &[&str]) -> Result<ExitCode, String> {
    match words {
        [] => http::serve(8080, None).map(|()| ExitCode::SUCCESS),
        ["serve", options @ ..] => {
            let port =
                option(options, "--port")?.map_or(Ok(8080), |p| p.parse().map_err(|e| format!("--port {p}: {e}")))?;
            http::serve(port, option(options, "--text")?).map(|()| ExitCode::SUCCESS)
        }
        ["grpc", port] => grpc::serve(port.parse().map_err(|e| format!("{port}: {e}"))?).map(|()| ExitCode::SUCCESS),
        ["relay", port, server] => relay::serve(port, server).map(|()| ExitCode::SUCCESS).map_err(|e| e.to_string()),
        ["listen", ports @ ..] => connectivity::listen(ports).map_err(|e| e.to_string()).and_then(|()| run(&["sleep"])),
        ["get", url] => {
            let (status, body) = http::get(url)?;
            print_bytes(&body)?;
            if (200..300).contains(&status) { Ok(ExitCode::SUCCESS) } else { Err(format!("{url}: status {status}")) }
        }
        ["datagram" | "forge" | "hear" | "probe", ..] => datagrams(words).map(|()| ExitCode::SUCCESS),
        ["resolve", name] => {
            if let Ok(address) = name.parse() {
                dns::names(address)?.iter().for_each(|name| println!("{name}"));
                return Ok(ExitCode::SUCCESS);
            }
            let addresses = dns::resolve(name)?;
            addresses.iter().for_each(|address| println!("{address}"));
            Ok(ExitCode::SUCCESS)
        }
        ["devices"] => print_bytes(devices::report().as_bytes()).and_then(|()| run(&["sleep"])),
        ["sleep"] => loop {
            std::thread::park();
        },
        ["linger", seconds] => child(seconds).status().map(|_| ExitCode::FAILURE).map_err(|e| e.to_string()),
        ["abandon", code] => child("600").spawn().map_err(|e| e.to_string()).and_then(|_| run(&["exit", code])),
        ["last", seconds] => {
            std::thread::sleep(std::time::Duration::from_secs(seconds.parse().map_err(|e| format!("{seconds}: {e}"))?));
            Ok(ExitCode::SUCCESS)
        }
        ["shout"] => loop {
            let line = [b'a'; 1023];
            for _ in 0..1024 {
                print_bytes(&line).and_then(|()| print_bytes(b"\n"))?;
            }
            std::thread::sleep(std::time::Duration::from_secs(1));
        },
        ["hoard", path, size] => {
            let size: usize = size.parse().map_err(|e| format!("{size}: {e}"))?;
            std::fs::write(path, vec![b'x'; size << 20]).map_err(|e| format!("{path}: {e}"))?;
            run(&["sleep"])
        }
        ["crowd"] => {
            let waits = || std::thread::Builder::new().stack_size(1 << 14).spawn(|| run(&["sleep"]));
            let crowd: Vec<_> = std::iter::from_fn(|| waits().ok()).collect();
            println!("{}", crowd.len());
            run(&["sleep"])
        }
        ["caught"] => caught().map(|()| ExitCode::SUCCESS).map_err(|e| e.to_string()),
        ["stubborn"] => note_sigterm().map_err(|e| e.to_string()).and_then(|()| run(&["sleep"])),
        ["exit", code] => code.parse::<u8>().map(ExitCode::from).map_err(|e| format!("{code}: {e}")),
        ["node", words @ ..] => node(words).map(|()| ExitCode::SUCCESS),
        _ => inspect(words).map(|()| ExitCode::SUCCESS),
    }
}

fn caught() -> std::io::Result<()> {
    let all = nix::sys::signal::SigSet::all();
    all.thread_block()?;
    std::fs::write("/dev/termination-log", all.wait()?.as_str())
}

/// Waits for SIGTERM and records its time. Prints a line as soon as the signal cannot get lost.
fn note_sigterm() -> std::io::Result<()> {
    let signals = nix::sys::signal::SigSet::from(nix::sys::signal::Signal::SIGTERM);
    signals.thread_block()?;
    println!("waiting");
    signals.wait()?;
    let now = std::time::UNIX_EPOCH.elapsed().map_err(std::io::Error::other)?;
    std::fs::write("/dev/termination-log", now.as_secs().to_string())
}

fn child(seconds: &str) -> std::process::Command {
    let mut command = std::process::Command::new("/proc/self/exe");
    command.args(["last", seconds]);
    command
}

/// Runs the commands that access environment variables, files and standard input.
fn inspect(words: &[&str]) -> Result<(), String> {
    match words {
        ["env"] => {
            std::env::vars().for_each(|(name, value)| println!("{name}={value}"));
            Ok(())
        }
        ["env", name] => {
            println!("{}", std::env::var(name).map_err(|e| format!("{name}: {e}"))?);
            Ok(())
        }
        ["echo"] => std::io::copy(&mut std::io::stdin(), &mut std::io::stdout()).map(drop).map_err(|e| e.to_string()),
        ["cat", paths @ ..] => {
            for path in paths {
                print_bytes(&std::fs::read(path).map_err(|e| format!("{path}: {e}"))?)?;
            }
            Ok(())
        }
        ["stat", paths @ ..] => {
            use std::os::unix::fs::MetadataExt;
            for path in paths {
                let facts = std::fs::metadata(path).map_err(|e| format!("{path}: {e}"))?;
                println!("{path} {:o} {} {}", facts.mode() & 0o7777, facts.uid(), facts.gid());
            }
            Ok(())
        }
        ["write", path, text] => std::fs::write(path, text).map_err(|e| format!("{path}: {e}")),
        ["journal", path, origin] => journal::run(path, origin),
        ["overwrite", path, size] => {
            let size: usize = size.parse().map_err(|e| format!("{size}: {e}"))?;
            overwrite(path, size).map_err(|e| format!("{path}: {e}"))
        }
        ["install", path] => {
            use std::os::unix::fs::OpenOptionsExt;
            let file = std::fs::File::options().write(true).create(true).truncate(true).mode(0o755).open(path);
            let copied = file.and_then(|mut file| std::io::copy(&mut std::io::stdin(), &mut file));
            copied.map(drop).map_err(|e| format!("{path}: {e}"))
        }
        ["remove", path] => std::fs::remove_file(path).map_err(|e| format!("{path}: {e}")),
        _ => Err(USAGE.to_owned()),
    }
}

fn overwrite(path: &str, mebibytes: usize) -> std::io::Result<()> {
    let mut file = std::fs::File::options().write(true).create(true).truncate(false).open(path)?;
    let chunk = vec![b'x'; 1 << 20];
    for _ in 0..mebibytes {
        std::io::Write::write_all(&mut file, &chunk)?;
    }
    file.sync_all()
}

/// Runs the commands that send or receive datagrams and probes.
fn datagrams(words: &[&str]) -> Result<(), String> {
    let number = |port: &str| port.parse::<u16>().map_err(|e| format!("{port}: {e}"));
    match words {
        ["datagram", port, to] => print_bytes(datagram::ask(number(port)?, to)?.as_bytes()),
        ["forge", to, port, sources @ ..] => {
            datagram::forge(to.parse().map_err(|e| format!("{to}: {e}"))?, number(port)?, sources)
        }
        ["probe", "-"] => std::io::stdin().lines().try_for_each(|line| {
            let line = line.map_err(|e| e.to_string())?;
            datagrams(&["probe"].into_iter().chain(line.split_whitespace()).collect::<Vec<_>>())
        }),
        ["probe", words @ ..] => {
            print_bytes((connectivity::probe(words).map_err(|e| e.to_string())?.join("\n") + "\n").as_bytes())
        }
        ["hear", port] => {
            datagram::hear(number(port)?)?.iter().for_each(|text| println!("{text}"));
            Ok(())
        }
        _ => Err(USAGE.to_owned()),
    }
}

fn node(words: &[&str]) -> Result<(), String> {
    match words {
        ["content"] => {
            node::content()?.iter().for_each(|line| println!("{line}"));
            Ok(())
        }
        ["exposure", folders @ ..] => {
            exposure::facts(folders)?.iter().for_each(|line| println!("{line}"));
            Ok(())
        }
        ["ipmi", numbers @ ..] => {
            let bytes: Vec<u8> =
                numbers.iter().map(|it| it.parse::<u8>()).collect::<Result<_, _>>().map_err(|e| e.to_string())?;
            let [netfn, command, data @ ..] = bytes.as_slice() else { return Err(USAGE.to_owned()) };
            let mut bmc = linux::ipmi::Device::open("/dev/ipmi0".as_ref()).map_err(|e| e.to_string())?;
            let timeout = std::time::Duration::from_secs(30);
            let response = bmc.call(0, *netfn, *command, data, timeout).map_err(|e| e.to_string())?;
            if response.first() == Some(&0) { Ok(()) } else { Err(format!("the BMC answers {response:02x?}")) }
        }
        ["kill", name] => node::kill(name),
        ["strike", victim, delay, which] => node::strike(victim, delay, which),
        ["swap", path, size] => {
            let size: usize = size.parse().map_err(|e| format!("{size}: {e}"))?;
            linux::swap::on_new_file(path.as_ref(), size << 20).map_err(|e| e.to_string())
        }
        ["fill", folder, seconds] => node::fill(folder, seconds),
        ["filler", folder, seconds] => node::filler(folder, seconds),
        _ => Err(USAGE.to_owned()),
    }
}

fn option<'a>(options: &[&'a str], name: &str) -> Result<Option<&'a str>, String> {
    for (index, word) in options.iter().enumerate() {
        if let Some(value) = word.strip_prefix(name).and_then(|rest| rest.strip_prefix('=')) {
            return Ok(Some(value));
        }
        if *word == name {
            return options.get(index + 1).copied().map(Some).ok_or_else(|| format!("{name} needs a value"));
        }
    }
    Ok(None)
}

fn print_bytes(bytes: &[u8]) -> Result<(), String> {
    use std::io::Write;
    let mut out = std::io::stdout().lock();
    out.write_all(bytes).and_then(|()| out.flush()).map_err(|e| e.to_string())
}
