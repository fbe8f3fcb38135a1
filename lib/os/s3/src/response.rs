//! Parses the XML bodies of responses. This module does no I/O.

use rusty_s3::actions::ListObjectsV2;

const LISTING_START: &str = r#"<ListBucketResult xmlns="http://s3.amazonaws.com/doc/2006-03-01/">"#;

/// One page of the response to ListObjectsV2.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Page {
    pub(crate) objects: Vec<Object>,
    /// The token with which to request the next page, or `None` on the last page.
    pub(crate) continuation_token: Option<String>,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Object {
    pub(crate) key: String,
    pub(crate) bytes: u64,
}

/// Parses a page of a listing. Returns `None` unless `xml` is a complete page whose entries could all be read.
///
/// Callers use the listing to decide what to delete, so entries must never be dropped silently.
pub(crate) fn parse_page(xml: &str) -> Option<Page> {
    // The parser knows only Amazon's XML namespace, but some servers declare another one or none. The root element's
    // start tag is therefore replaced with `LISTING_START`, which declares Amazon's namespace.
    let (_, attributes_and_content) = xml.split_once("<ListBucketResult")?;
    let (_, content) = attributes_and_content.split_once('>')?;
    if !content.trim_end().ends_with("</ListBucketResult>") {
        return None;
    }
    let listing = ListObjectsV2::parse_response(&format!("{LISTING_START}{content}")).ok()?;
    // The parser silently skips elements that it does not recognize, such as an entry with a namespace of its own.
    if listing.contents.len() != content.matches("</Contents>").count() {
        return None;
    }
    let mut objects = Vec::new();
    for entry in listing.contents {
        objects.push(Object { key: entry.key, bytes: entry.size? });
    }
    Some(Page { objects, continuation_token: listing.next_continuation_token })
}

/// Returns the text of an element of an error response, such as `Code`, or an empty string if there is none.
///
/// rusty-s3 has no parser for errors. The body need not be XML at all, because it may come from a proxy.
pub(crate) fn error_field<'a>(body: &'a str, name: &str) -> &'a str {
    let Some((_, rest)) = body.split_once(&format!("<{name}>")) else { return "" };
    rest.split_once('<').map_or(rest, |(text, _)| text)
}

#[cfg(test)]
mod tests {
    use super::*;

    const ENTRY: &str = "<Contents><Key>a</Key><Size>1</Size></Contents>";

    fn keys(xml: &str) -> Option<Vec<String>> {
        Some(parse_page(xml)?.objects.into_iter().map(|object| object.key).collect())
    }

    #[test]
    fn only_a_whole_page_is_read() {
        let entries = "<KeyCount>2</KeyCount><Contents><Key>a/x</Key><Size>3</Size></Contents>\n\
                       <Contents><Size>0</Size><Key>a/y</Key></Contents>";
        // Each row has the end of the XML. `None` means an invalid page, and `Some` holds the page's continuation
        // token.
        for (end, expected) in [
            ("</ListBucketResult>", Some(None)),
            ("<NextContinuationToken></NextContinuationToken></ListBucketResult>", Some(None)),
            ("<NextContinuationToken>t</NextContinuationToken></ListBucketResult>", Some(Some("t"))),
            // A truncated listing needs a token, and the XML needs its end tag.
            ("<IsTruncated>true</IsTruncated></ListBucketResult>", None),
            ("", None),
        ] {
            let objects = vec![Object { key: "a/x".into(), bytes: 3 }, Object { key: "a/y".into(), bytes: 0 }];
            let expected = expected.map(|token| Page { objects, continuation_token: token.map(str::to_owned) });
            assert_eq!(parse_page(&format!("<ListBucketResult>{entries}{end}")), expected, "{end}");
        }
    }

    #[test]
    fn any_namespace_is_accepted() {
        for start in [LISTING_START, "<ListBucketResult>", "<ListBucketResult xmlns='http://example.com/2006-03-01'>"] {
            let xml = format!("<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n{start}\n  {ENTRY}\n</ListBucketResult>\n");
            assert_eq!(keys(&xml).unwrap(), ["a"], "{start}");
        }
    }

    #[test]
    fn an_unreadable_response_or_entry_invalidates_the_page() {
        for xml in ["", "<html>Welcome</html>", "<Error><Code>x</Code></Error>", "<ListAllMyBucketsResult/>"] {
            assert_eq!(keys(xml), None, "{xml}");
        }
        for entry in [
            "<Contents><Key>a</Key></Contents>",
            "<Contents><Size>1</Size></Contents>",
            "<Contents><Key>a</Key><Size>x</Size></Contents>",
            "<Contents xmlns='other'><Key>a</Key><Size>1</Size></Contents>",
            "<Contents><Key>a</Key><Size>1</Size>",
        ] {
            assert_eq!(keys(&format!("{LISTING_START}{ENTRY}{entry}</ListBucketResult>")), None, "{entry}");
        }
    }

    #[test]
    fn keys_are_url_decoded_only_if_the_server_has_encoded_them() {
        for (key, encoding) in [("a+b%2Bc%26%3C", "<EncodingType>url</EncodingType>"), ("a b+c&amp;&lt;", "")] {
            let entry = format!("<Contents><Key>{key}</Key><Size>1</Size></Contents>");
            assert_eq!(keys(&format!("{LISTING_START}{entry}{encoding}</ListBucketResult>")).unwrap(), ["a b+c&<"]);
        }
    }
}
