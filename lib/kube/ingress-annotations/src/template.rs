//! Parses annotation values that contain nginx variables, such as `https://$host/login?rd=$escaped_request_uri`. The
//! gateway expands the resulting [`Template`] for each request.

/// The maximum number of parts in one template. The limit matters because each part may expand to a whole header.
const MAX_PARTS: usize = 32;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Template(pub Vec<Part>);

/// Literal text, or an nginx variable. For example, `RequestUri` is `$request_uri`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Part {
    Text(String),
    /// A group of the path's regular expression, from `$1` to `$9`.
    Capture(usize),
    Scheme,
    /// The host in lower case, without a port.
    Host,
    /// The path and the query as the client sent them.
    RequestUri,
    EscapedRequestUri,
    /// The normalized path, without the query.
    Uri,
    Args,
    /// `?` if the request has a query, and otherwise empty.
    IsArgs,
    RequestMethod,
    RemoteAddr,
    Header(String),
    Cookie(String),
    Arg(String),
}

impl Template {
    /// Reads `$NAME` and `${NAME}`. Returns `None` for an unsupported variable, a control character or too many parts.
    pub fn parse(text: &str) -> Option<Template> {
        let mut parts = Vec::new();
        // The first piece is literal text. Every later piece starts with the name of a variable.
        let mut pieces = text.split('$');
        let leading_text = pieces.next().unwrap_or_default();
        if !leading_text.is_empty() {
            parts.push(Part::Text(leading_text.to_owned()));
        }
        for piece in pieces {
            let end = piece.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(piece.len());
            let (name, rest) = match piece.as_bytes().first()? {
                b'{' => piece[1..].split_once('}')?,
                b'1'..=b'9' => piece.split_at(1),
                _ => piece.split_at(end),
            };
            parts.push(variable(name)?);
            if !rest.is_empty() {
                parts.push(Part::Text(rest.to_owned()));
            }
        }
        if parts.len() > MAX_PARTS || text.contains(char::is_control) {
            return None;
        }
        Some(Template(parts))
    }
}

fn variable(name: &str) -> Option<Part> {
    Some(match name {
        "scheme" | "pass_access_scheme" => Part::Scheme,
        "host" => Part::Host,
        "best_http_host" => Part::Header("host".to_owned()),
        "request_uri" => Part::RequestUri,
        "escaped_request_uri" => Part::EscapedRequestUri,
        "uri" => Part::Uri,
        "args" | "query_string" => Part::Args,
        "is_args" => Part::IsArgs,
        "request_method" => Part::RequestMethod,
        "remote_addr" | "binary_remote_addr" => Part::RemoteAddr,
        _ => match name.split_once('_') {
            Some(("http", header)) => Part::Header(header.replace('_', "-")),
            Some(("cookie", cookie)) => Part::Cookie(cookie.to_owned()),
            Some(("arg", parameter)) => Part::Arg(parameter.to_owned()),
            _ => Part::Capture(name.parse().ok()?),
        },
    })
}
