//! Minimal URL parsing.

/// Splits a URL into host, port and path.
pub fn split(url: &str) -> Result<(&str, u16, &str), String> {
    let rest = url.strip_prefix("http://").unwrap_or(url);
    let (authority, path) = rest.find('/').map_or((rest, "/"), |at| rest.split_at(at));
    if let Some(bracketed) = authority.strip_prefix('[') {
        let (host, port) = bracketed.split_once(']').ok_or_else(|| format!("{url}: no closing bracket"))?;
        return Ok((host, port.strip_prefix(':').map_or(Ok(80), str::parse).map_err(|e| format!("{url}: {e}"))?, path));
    }
    let (host, port) = authority.split_once(':').unwrap_or((authority, "80"));
    Ok((host, port.parse().map_err(|e| format!("{url}: {e}"))?, path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls() {
        for (url, want) in [
            ("http://web", ("web", 80, "/")),
            ("http://web.default:8080/a/b", ("web.default", 8080, "/a/b")),
            ("10.0.0.1:81", ("10.0.0.1", 81, "/")),
            ("http://[::1]:82/x", ("::1", 82, "/x")),
            ("http://[::1]/", ("::1", 80, "/")),
        ] {
            assert_eq!(split(url).unwrap(), want);
        }
        assert!(split("http://web:port/").is_err());
    }
}
