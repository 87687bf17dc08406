//! Tests legal names in their text, wire and DER forms.

use proptest::prelude::*;
use quorate_identity::name::{Attribute, MAX_NAME_BYTES};
use quorate_identity::{NameError, SecureHash, X500Name};

fn name(text: &str) -> X500Name {
    text.parse().expect("a legal name")
}

fn parse_error(text: &str) -> NameError {
    text.parse::<X500Name>().expect_err("not a legal name")
}

#[test]
fn any_order_and_spacing_gives_the_canonical_text() {
    for text in
        ["O=PartyB,L=Osaka,C=JP", "C=JP, L=Osaka, O=PartyB", "  l = Osaka ,o=PartyB,   c= JP "]
    {
        assert_eq!(name(text).to_string(), "O=PartyB, L=Osaka, C=JP");
    }
    let full = name("C=US,ST=New York,L=New York,O=Alice & Co. (Holding),OU=Unit #2,CN=Alice");
    assert_eq!(
        full.to_string(),
        "CN=Alice, OU=Unit #2, O=Alice & Co. (Holding), L=New York, ST=New York, C=US"
    );
    assert_eq!(full.organisation_unit(), Some("Unit #2"));
    assert_eq!(full.state(), Some("New York"));
    let built = X500Name::new("Alice & Co. (Holding)", "New York", "US")
        .and_then(|n| n.with_state("New York"))
        .and_then(|n| n.with_organisation_unit("Unit #2"))
        .and_then(|n| n.with_common_name("Alice"))
        .expect("a legal name");
    assert_eq!(built, full);
    let locality = |text: &str| name(text).locality().to_owned();
    assert_eq!(locality("O=Société Générale, L=Zürich, C=CH"), "Zürich");
    assert_eq!(locality("O=Castle, L=King's Lynn, C=GB"), "King's Lynn");
    for city in ["București", "Constanța", "Gəncə", "Thành phố Hồ Chí Minh", "Đà Nẵng"]
    {
        assert_eq!(name(&format!("O=PartyA, L={city}, C=ZZ")).locality(), city);
    }
    // As in Corda, `ZZ` means an unspecified country.
    assert_eq!(name("O=PartyA, L=Everywhere, C=ZZ").country(), "ZZ");
}

#[test]
fn corda_4_names_are_accepted() {
    for (written, value, printed) in [
        ("Observer Node", "Observer Node", "Observer Node"),
        ("Miller's $ Bank", "Miller's $ Bank", "Miller's $ Bank"),
        ("さくら銀行", "さくら銀行", "さくら銀行"),
        (r#""Plain""#, "Plain", "Plain"),
        (r"Caf\C3\A9", "Café", "Café"),
        (r"Ab\, Inc.", "Ab, Inc.", r#""Ab, Inc.""#),
        (r#" "Ab, Inc." "#, "Ab, Inc.", r#""Ab, Inc.""#),
        (r#"A \"B\" \\"#, r#"A "B" \"#, r#""A \"B\" \\""#),
    ] {
        let parsed = name(&format!("O={written}; L=Oslo, S=Viken, C=NO"));
        assert_eq!(parsed.organisation(), value);
        assert_eq!(parsed.as_str(), format!("O={printed}, L=Oslo, ST=Viken, C=NO"));
    }
}

#[test]
fn each_rule_has_its_own_error() {
    use Attribute::*;
    use NameError::*;
    let long = |n: usize| "a".repeat(n);
    let check = |text: &str, expected: NameError| assert_eq!(parse_error(text), expected, "{text}");
    check("L=Osaka,C=JP", MissingAttribute(Organisation));
    check("O=PartyA,C=JP", MissingAttribute(Locality));
    check("O=PartyA,L=Osaka", MissingAttribute(Country));
    check("O=PartyA,O=PartyB,L=Osaka,C=JP", DuplicateAttribute(Organisation));
    check("O=,L=Osaka,C=JP", Empty(Organisation));
    check("O=X,L=Osaka,C=JP", TooFewLetters);
    check("O=1234,L=Osaka,C=JP", TooFewLetters);
    check("O=Party  A,L=Osaka,C=JP", Spaces(Organisation));
    for value in [r#""Ab"#, r#"A"b"c"#, r#""Ab"c"#, r#""Ab\""#, r"Ab\", r"Ab\z", r"Ab\ff"] {
        check(&format!("L=Osaka,C=JP,O={value}"), Quoting(Organisation));
    }
    let attribute = CommonName;
    let character = '=';
    check(r#"CN="x, O=PartyB",O=PartyA,L=Osaka,C=JP"#, ForbiddenCharacter { attribute, character });
    for code in ["XX", "jp"] {
        let text = format!("O=PartyA,L=Osaka,C={code}");
        check(&text, UnknownCountry { code: code.into() });
    }
    let keyword = "DC".into();
    check("O=PartyA,L=Osaka,C=JP,DC=net", UnknownAttribute { keyword });
    for text in ["O=PartyA,L=Osaka,C=JP,", ""] {
        let part = String::new();
        check(text, Malformed { part });
    }
    for (attribute, limit) in
        [(CommonName, 64), (OrganisationUnit, 64), (Organisation, 128), (Locality, 64), (State, 64)]
    {
        let rest: String = [("O", "PartyA"), ("L", "Osaka"), ("C", "JP")]
            .iter()
            .filter(|(keyword, _)| *keyword != attribute.keyword())
            .map(|(keyword, value)| format!("{keyword}={value},"))
            .collect();
        let text = |n| format!("{rest}{attribute}={}", long(n));
        assert!(text(limit).parse::<X500Name>().is_ok(), "{attribute}");
        let length = limit + 1;
        check(&text(length), TooLong { attribute, length });
    }
    for character in [
        '=', '\0', '\t', '\n', '\u{7f}', 'а', 'א', 'ｱ', '\u{200b}', '\u{202e}', '\u{301}', 'ſ',
        '×', 'ǃ', 'ƿ', 'ǆ', 'ẛ',
    ] {
        let expected = ForbiddenCharacter { attribute: Organisation, character };
        check(&format!("O=Par{character}tyA,L=Osaka,C=JP"), expected);
    }
    let error = parse_error(&long(MAX_NAME_BYTES + 1));
    assert!(matches!(error, TextTooLong { .. }));
    // Each value is within its limit, but the whole name would be too long to parse again.
    let half = "ế".repeat(64);
    let whole = "ế".repeat(128);
    let full = X500Name::new(&whole, &half, "VN")
        .and_then(|n| n.with_state(&half))
        .and_then(|n| n.with_organisation_unit(&half))
        .and_then(|n| n.with_common_name(&half));
    assert!(matches!(full, Err(TextTooLong { .. })), "{full:?}");
    // Error messages truncate untrusted input and contain no control characters.
    let shown = parse_error(&format!("O=PartyA,L=Osaka,C=\u{1b}[31m{}", long(500))).to_string();
    assert!(shown.len() < 200 && !shown.contains('\u{1b}'), "{shown}");
    // The constructor does not trim values.
    let untrimmed = X500Name::new(" PartyA", "Osaka", "JP");
    assert_eq!(untrimmed, Err(Spaces(Organisation)));
}

#[test]
fn the_encoded_name_and_the_host_name_are_fixed() {
    let party = name("O=PartyA, L=London, C=GB");
    // The same bytes as Corda's for this name.
    assert_eq!(
        hex::encode(party.to_der()),
        "302f310b3009060355040613024742310f300d06035504070c064c6f6e646f6e310f300d060355040a0c06506172747941"
    );
    let hash = SecureHash::sha256(b"O=PartyA, L=London, C=GB").to_string();
    assert_eq!(party.sni_hash(), format!("{}.corda.net", hash[..32].to_lowercase()));
    assert_eq!(serde_json::to_string(&party).expect("JSON"), "\"O=PartyA, L=London, C=GB\"");
}

#[test]
fn the_wire_accepts_the_canonical_text_only() {
    let bytes = borsh::to_vec(&name("O=PartyA, L=London, C=GB")).expect("bytes");
    assert_eq!(
        borsh::from_slice::<X500Name>(&bytes).expect("a name"),
        name("O=PartyA, L=London, C=GB")
    );
    for text in ["O=PartyA,L=London,C=GB", "O=PartyA", "C=GB, L=London, O=PartyA"] {
        let bytes = borsh::to_vec(text).expect("bytes");
        assert!(borsh::from_slice::<X500Name>(&bytes).is_err(), "{text}");
    }
    // An excessive length prefix is rejected before any allocation.
    assert!(borsh::from_slice::<X500Name>(&u32::MAX.to_le_bytes()).is_err());
}

#[test]
fn subtree_contains_base_and_extensions() {
    let base = name("O=PartyA, L=London, C=GB");
    assert!(base.is_within(&base));
    assert!(name("OU=Unit, O=PartyA, L=London, C=GB").is_within(&base));
    assert!(!base.is_within(&name("OU=Unit, O=PartyA, L=London, C=GB")));
    assert!(!name("O=PartyB, L=London, C=GB").is_within(&base));
    assert!(!name("O=PartyA, L=London, ST=Kent, C=GB").is_within(&base));
}

fn value(max: usize) -> impl Strategy<Value = String> {
    proptest::string::string_regex(&format!("[A-Za-z0-9À-ÖØ-öø-ıĴ-ľŁ-ňŊ-ž&.()/-]{{2,{max}}}"))
        .expect("a pattern")
        .prop_map(|text| format!("Ab{}", text.chars().skip(2).collect::<String>()))
}

#[test]
fn trailing_der_bytes_are_rejected() {
    let mut der = name("O=PartyA, L=London, C=GB").to_der();
    der[1] += 1;
    der.push(0);
    assert_eq!(X500Name::from_der(&der), Err(NameError::MalformedDer));
}

proptest! {
    #[test]
    fn punctuation_round_trips(value in r#"[a",\\]( ?[a2,;+<>#$'"\\]){0,12}"#) {
        let built = X500Name::new("PartyA", &value, "NO").expect("a legal name");
        prop_assert_eq!(built.locality(), value.as_str());
        prop_assert_eq!(&name(built.as_str()), &built);
        prop_assert_eq!(&X500Name::from_der(&built.to_der()).expect("own DER"), &built);
        let wire = borsh::to_vec(&built).expect("bytes");
        prop_assert_eq!(&borsh::from_slice::<X500Name>(&wire).expect("own bytes"), &built);
    }

    #[test]
    fn every_name_survives_text_der_and_wire(
        organisation in value(128),
        locality in value(64),
        common_name in proptest::option::of(value(64)),
        state in proptest::option::of(value(64)),
        rotation in 0usize..5,
    ) {
        let mut parts = vec![format!("O={organisation}"), format!("L={locality}"), "C=DE".to_owned()];
        parts.extend(common_name.map(|v| format!("CN={v}")));
        parts.extend(state.map(|v| format!("ST={v}")));
        let count = parts.len();
        parts.rotate_left(rotation % count);
        let parsed = name(&parts.join(","));
        prop_assert_eq!(&name(parsed.as_str()), &parsed);
        prop_assert_eq!(&X500Name::from_der(&parsed.to_der()).expect("own DER"), &parsed);
        let wire = borsh::to_vec(&parsed).expect("bytes");
        prop_assert_eq!(&borsh::from_slice::<X500Name>(&wire).expect("own bytes"), &parsed);
    }

    #[test]
    fn nonsense_never_panics_and_what_is_accepted_is_canonical(text in "[COLSTNU=, a-zA-Z\\PC]{0,80}") {
        if let Ok(accepted) = text.parse::<X500Name>() {
            prop_assert_eq!(&name(accepted.as_str()), &accepted);
        }
    }

    #[test]
    fn damaged_der_never_panics(position in 0usize..49, byte: u8, cut in 0usize..49) {
        let mut der = name("O=PartyA, L=London, C=GB").to_der();
        der[position] = byte;
        let _ = X500Name::from_der(&der);
        let _ = X500Name::from_der(&der[..cut]);
        der.push(0);
        prop_assert!(X500Name::from_der(&der).is_err());
    }
}
