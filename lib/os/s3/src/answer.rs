//! Reads the XML of answers. Pure.

/// A page of a listing.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Page<'a> {
    /// Keys with their sizes in bytes.
    pub(crate) objects: Vec<(&'a str, u64)>,
    pub(crate) next: Option<&'a str>,
}

/// Returns `None` for what is no listing, or would pass for a whole one though it is not: callers delete by it.
pub(crate) fn page(xml: &str) -> Option<Page<'_>> {
    let next = element(xml, "NextContinuationToken").filter(|token| !token.is_empty());
    if !xml.contains("</ListBucketResult>") || (next.is_none() && element(xml, "IsTruncated") == Some("true")) {
        return None;
    }
    let object = |xml| Some((element(xml, "Key")?, element(xml, "Size")?.parse().ok()?));
    Some(Page { objects: xml.split("<Contents>").skip(1).map(object).collect::<Option<_>>()?, next })
}

/// Returns the text of the first element of this name. Those that matter have no attributes and no escapes.
pub(crate) fn element<'a>(xml: &'a str, name: &str) -> Option<&'a str> {
    xml.split_once(&format!("<{name}>"))?.1.split('<').next()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_page_is_read() {
        let objects = "<KeyCount>2</KeyCount><Contents><Key>a/x</Key><Size>3</Size></Contents>\n\
                       <Contents><Size>0</Size><Key>a/y</Key></Contents>";
        for (end, expected) in [
            ("</ListBucketResult>", Some(None)),
            ("<NextContinuationToken></NextContinuationToken></ListBucketResult>", Some(None)),
            ("<NextContinuationToken>t</NextContinuationToken></ListBucketResult>", Some(Some("t"))),
            ("<IsTruncated>true</IsTruncated></ListBucketResult>", None),
            ("", None),
        ] {
            let expected = expected.map(|next| Page { objects: vec![("a/x", 3), ("a/y", 0)], next });
            assert_eq!(page(&format!("<ListBucketResult>{objects}{end}")), expected, "{end}");
        }
    }
}
