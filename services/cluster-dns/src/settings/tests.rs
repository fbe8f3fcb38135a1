use crate::testing::settings;

#[test]
fn rules_have_default_ports() {
    let ca = pki::Ca::generate("ca").unwrap();
    let forward = "# Comment\n\nCorp.Example. 192.0.2.1 192.0.2.2:5353 2001:db8::1 [2001:db8::2]:54 ; comment\n\
                   . tls://192.0.2.9 tls_servername=dns.example ca=own.crt";
    let rules = settings(&[("forward", forward), ("own.crt", ca.cert_pem())]).unwrap().rules;
    let found: Vec<_> = rules.iter().map(|rule| format!("{:?} {:?}", rule.zone, rule.servers)).collect();
    let first = r#""corp.example" [192.0.2.1:53, 192.0.2.2:5353, [2001:db8::1]:53, [2001:db8::2]:54]"#;
    assert_eq!(found, [first, r#""" [192.0.2.9:853]"#]);
    assert!(rules[0].tls.is_none() && rules[1].tls.as_ref().is_some_and(|tls| tls.authorities.is_some()));
}

/// Key, text, and the error after the key's name.
const MISTAKES: &[(&str, &str, &str)] = &[
    ("Corefile", "", ": unknown key"),
    ("own.crt", "nonsense", ": expected certificates in PEM format"),
    ("a..b.zone", "", r#": "a..b" is not a DNS name"#),
    ("svc.cluster.local.zone", "", r#": "svc.cluster.local" is in the cluster's domain"#),
    ("forward", "\n# two\na", ", line 3: expected a server after the zone"),
    ("forward", "a dns.example", r#", line 1: "dns.example" is not an IP address"#),
    ("forward", "a 192.0.2.1\nA. 192.0.2.2", r#", line 2: the zone "A." is defined twice"#),
    ("forward", "own.example 192.0.2.1", r#", line 1: the zone "own.example" is defined twice"#),
    ("forward", "a 10.96.0.10", ", line 1: 10.96.0.10:53 is the address of cluster DNS itself"),
    ("forward", "cluster.local 192.0.2.1", r#", line 1: "cluster.local" is in the cluster's domain"#),
    ("forward", "a tls://192.0.2.1 192.0.2.2", ", line 1: with TLS options or any tls:// server"),
    ("forward", "a 192.0.2.1 tls_servername=a", ", line 1: with TLS options or any tls:// server"),
    ("forward", "a tls://192.0.2.1 ca=no.crt", r#", line 1: "ca=no.crt" is not a key of this ConfigMap"#),
    ("forward", "a 192.0.2.1 policy=random", r#", line 1: "policy=random" is not one of the options"#),
    ("records", "a", ", line 1: expected a type after the name"),
    ("records", "a..b A 192.0.2.1", r#", line 1: "a..b" is not a DNS name"#),
    ("records", "* A 192.0.2.1", ", line 1: expected a name below the root"),
    ("records", "a 1y A 192.0.2.1", r#", line 1: "1y" is not a time"#),
    ("records", "a SOA b c 1 2 3 4 5", r#", line 1: "a" is not the zone of this key"#),
    ("records", "a A fd00::1", r#", line 1: expected IPv4 address in "a A fd00::1""#),
    ("records", "a A 192.0.2.1 192.0.2.2", ", line 1: trailing tokens"),
    ("records", "a SRV 0 0 80", ", line 1: unexpected end of entry"),
    ("a.zone", " A 192.0.2.1", ", line 1: missing last owner"),
    ("a.zone", "@ MX (\n1 b )\n b A 192.0.2.1", ", line 3: expected rtype"),
    ("a.zone", "@ MX (\n1 b", ", line 1: expected a closing parenthesis"),
    ("a.zone", "$INCLUDE b", ", line 1: $INCLUDE is not supported"),
    ("a.zone", "$GENERATE 1-2 b$ A 192.0.2.$", ", line 1: unknown control"),
    ("a.zone", "b DNAME c.", ", line 1: DNAME is not supported"),
    ("a.zone", "b NSEC c A", ", line 1: DNSSEC is not supported"),
    ("a.zone", "b CH TXT c", ", line 1: different class"),
    ("records", "a TXT \"open", ", line 1: expected a closing quote"),
    ("records", "a A 192.0.2.1\na CNAME b", r#", line 2: "a" has a CNAME and another record"#),
    ("records", "a.cluster.local A 192.0.2.1", r#", line 1: "a.cluster.local" is in the cluster's domain"#),
    ("a.zone", "b. A 192.0.2.1", r#", line 1: "b" is outside the zone"#),
    ("a.zone", "@ CNAME b.", r#", line 1: "a" has a CNAME and another record"#),
];

#[test]
fn mistakes_name_key_and_line() {
    for (key, text, expected) in MISTAKES {
        let error = settings(&[(key, text), ("own.example.zone", "")]).unwrap_err().to_string();
        assert!(error.starts_with(&format!("key {key}{expected}")), "{error}");
    }
}

#[test]
fn fuzz_dns_settings() {
    let seeds = [
        "$TTL 1h\n@ IN SOA ns host ( 1 2h 3m\n 4w 5 ) ; note\nns 60 A 192.0.2.1\n TXT \"a\\065\"\n*.b CNAME @\n",
        "corp.example 192.0.2.1 [2001:db8::2]:54\n. tls://192.0.2.9 tls_servername=dns.example",
    ];
    fuzzing::check_text(2000, &seeds, |text| {
        ["lab.example.zone", "forward"].into_iter().any(|key| settings(&[(key, text)]).is_ok())
    });
}
