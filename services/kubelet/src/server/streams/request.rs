//! Parses the query parameters of streaming requests. Pure.

use url::form_urlencoded;

use crate::server::error::QueryError;

/// Options of exec and attach. Accepts both the kubelet's names (`input`, `output`, `error`) and the API's.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Streams {
    /// Program and arguments; empty for attach.
    pub command: Vec<String>,
    pub stdin: bool,
    pub stdout: bool,
    pub stderr: bool,
    pub tty: bool,
}

/// Splits the `cmd` parameter of `/run` at spaces.
pub fn command(query: &str) -> Vec<String> {
    let text = form_urlencoded::parse(query.as_bytes())
        .into_owned()
        .find(|(key, _)| *key == "cmd")
        .map(|(_, value)| value)
        .unwrap_or_default();
    text.split(' ').map(str::to_owned).collect()
}

impl Streams {
    /// Parses a query, which must request at least one stream.
    pub fn parse(query: &str) -> Result<Streams, QueryError> {
        let mut options = Streams::default();
        for (key, value) in form_urlencoded::parse(query.as_bytes()).into_owned() {
            let on = matches!(value.as_str(), "1" | "true");
            match key.as_str() {
                "command" => options.command.push(value),
                "input" | "stdin" => options.stdin |= on,
                "output" | "stdout" => options.stdout |= on,
                "error" | "stderr" => options.stderr |= on,
                "tty" => options.tty |= on,
                _ => {}
            }
        }
        if options.stdin || options.stdout || options.stderr { Ok(options) } else { Err(QueryError::NoStreams) }
    }
}

/// Ports to forward. Only WebSocket clients name them up front; with SPDY each stream names its own.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ports(pub Vec<i32>);

impl Ports {
    /// Reads a query: `port` may repeat and may be a list.
    pub fn parse(query: &str) -> Result<Ports, QueryError> {
        let values = form_urlencoded::parse(query.as_bytes())
            .into_owned()
            .filter(|(key, _)| matches!(key.as_str(), "port" | "ports"));
        let texts: Vec<String> =
            values.flat_map(|(_, v)| v.split(',').map(str::to_owned).collect::<Vec<_>>()).collect();
        let port = |text: &String| match text.parse::<u16>() {
            Ok(port) if port > 0 => Ok(i32::from(port)),
            _ => Err(QueryError::InvalidPort { value: text.to_owned() }),
        };
        texts.iter().map(port).collect::<Result<_, _>>().map(Ports)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_decoded() {
        let streams = Streams::parse("command=x+y%26&command&command=%zz&stdout=1").unwrap();
        assert_eq!(streams.command, ["x y&", "", "%zz"]);
    }

    #[test]
    fn queries_are_read_in_both_spellings() {
        let options =
            Streams::parse("command=sh&command=-c&command=echo+a%20b%26&input=1&output=true&error=1").unwrap();
        assert_eq!(options.command, ["sh", "-c", "echo a b&"]);
        assert!(options.stdin && options.stdout && options.stderr && !options.tty);
        assert!(Streams::parse("stdout=true").unwrap().command.is_empty());
        assert!(Streams::parse("command=ls&stdout=false").is_err());
    }

    #[test]
    fn the_run_command_is_one_parameter() {
        assert_eq!(command("cmd=ls+-l%20/&timeout=1"), ["ls", "-l", "/"]);
        assert_eq!(command(""), [""], "which no runtime starts");
    }

    #[test]
    fn ports_are_read_singly_and_in_lists() {
        assert_eq!(Ports::parse("port=80&port=443,8080"), Ok(Ports(vec![80, 443, 8080])));
        assert_eq!(Ports::parse(""), Ok(Ports(Vec::new())), "SPDY clients name none");
        for bad in ["port=0", "port=x", "port=65536", "port=80,"] {
            assert!(Ports::parse(bad).is_err(), "{bad}");
        }
    }
}
