use super::*;
use proptest::prelude::*;
use serde_json::json;

fn environment() -> Environment {
    [("HOST", "lb.example"), ("PORT", "10002"), ("EMPTY", ""), ("dotted.name", "d")]
        .into_iter()
        .collect()
}

fn parse_to_json(text: &str) -> Result<serde_json::Value, String> {
    parse_str(text, "node.conf", &environment())
        .map(|value| value.to_json())
        .map_err(|error| error.to_string())
}

#[track_caller]
fn assert_parses_to(text: &str, expected: serde_json::Value) {
    assert_eq!(parse_to_json(text), Ok(expected), "{text}");
}

/// Asserts that parsing fails at `position` with a message that contains `expected_text`.
#[track_caller]
fn assert_rejected(text: &str, position: &str, expected_text: &str) {
    let error = parse_to_json(text).expect_err(text);
    assert!(
        error.starts_with(&format!("node.conf:{position}: ")) && error.contains(expected_text),
        "{text}\n=> {error}"
    );
}

#[test]
fn json_is_valid_hocon() {
    assert_parses_to(
        r#"{"a": [1, -2.5e3, true, null, "x\n\u00e9\ud83d\ude00"], "b": {}}"#,
        json!({"a": [1, -2500.0, true, null, "x\né😀"], "b": {}}),
    );
    assert_parses_to("", json!({}));
    assert_parses_to("\u{feff}{}", json!({}));
}

#[test]
fn separators_comments_and_keys() {
    assert_parses_to(
        "a=1\nb:2,c 3 = x // gone\nd{e=f}# gone\n\n g=1,\n",
        json!({"a":1,"b":2,"c 3":"x","d":{"e":"f"},"g":1}),
    );
    assert_parses_to(
        "a.b.c=1\na.b { d=2 }\n\"a.b\".c=3\na . b . e=4",
        json!({"a":{"b":{"c":1,"d":2,"e":4}},"a.b":{"c":3}}),
    );
    assert_parses_to("a =\n  1\nb =\n\n{ c=[\n1\n2,\n3,\n] }", json!({"a":1,"b":{"c":[1,2,3]}}));
    assert_parses_to("a=1\na=2\no{x=1}\no=null\no{y=2}", json!({"a":2,"o":{"y":2}}));
    assert_parses_to(
        "include=1\nincludes{a=1}\ninclude.b=1",
        json!({"include":{"b":1},"includes":{"a":1}}),
    );
}

#[test]
fn separator_may_follow_on_a_later_line() {
    assert_parses_to(
        "a\r\n{ x = 1 }\nb // why\n= 2\nc # why\n\n: 3\nd\n+= 4",
        json!({"a":{"x":1},"b":2,"c":3,"d":[4]}),
    );
}

#[test]
fn nested_includes_resolve_their_own_keys() {
    let dir = tempfile::tempdir().unwrap();
    for (name, text) in [
        ("a.conf", "db { include\"b.conf\" }"),
        ("b.conf", "include\n  required(\n\"c.conf\"\n)"),
        ("c.conf", "x = 1, y = ${x}"),
    ] {
        std::fs::write(dir.path().join(name), text).unwrap();
    }
    let value = parse_file(&dir.path().join("a.conf"), &environment()).unwrap();
    assert_eq!(value.to_json(), json!({"db":{"x":1,"y":1}}));
}

#[test]
fn quoted_text_round_trips() {
    let text = r#"O="A, \${HOST}""#;
    assert_parses_to(&format!("a = {}", quote(text)), json!({"a": text}));
}

#[test]
fn unquoted_strings() {
    assert_parses_to(
        "a = corda_is_awesome\nb = two words \nc = 10s\nd = 007\ne = 1e+5\nf = /var/log/x-1_y;z",
        json!({"a":"corda_is_awesome","b":"two words","c":"10s","d":"007","e":1e5,"f":"/var/log/x-1_y;z"}),
    );
    assert_parses_to(
        "a = \"x\" y \"z\"\nb = 1 2\nc = true false",
        json!({"a":"x y z","b":"1 2","c":"true false"}),
    );
    assert_parses_to(
        "a = \"\"\"raw \"${HOST}\" \\n\nline\"\"\"\"",
        json!({"a":"raw \"${HOST}\" \\n\nline\""}),
    );
}

#[test]
fn list_and_object_concatenation() {
    assert_parses_to(
        "a = [1] [2, 3]\nb = {x=1} {y=2}\nc = ${a} [4]\nd = ${b} {x=9}",
        json!({"a":[1,2,3],"b":{"x":1,"y":2},"c":[1,2,3,4],"d":{"x":9,"y":2}}),
    );
    assert_parses_to("a += 1\na += {x=2}\nb = [1]\nb += 2", json!({"a":[1,{"x":2}],"b":[1,2]}));
    assert_rejected("a = [1] b", "1:9", "cannot be concatenated");
    assert_rejected("a = 1\na += 2", "2:1", "`+=` appends to a list");
}

#[test]
fn substitution() {
    assert_parses_to("a = ${b.c}\nb { c = 1 }\nb.c = 2", json!({"a":2,"b":{"c":2}}));
    assert_parses_to("a = x\na = ${a} y\na = ${a} z", json!({"a":"x y z"}));
    assert_parses_to(
        "a { x = 1 }\nb = ${a} \nb { y = 2 }\nb.x = 3",
        json!({"a":{"x":1},"b":{"x":3,"y":2}}),
    );
    assert_parses_to("l = [1]\nl = ${l} [2]\nl += 3", json!({"l":[1,2,3]}));
    assert_parses_to(
        "base { list = [1] }\no = ${base}\no.list += 2",
        json!({"base":{"list":[1]},"o":{"list":[1,2]}}),
    );
    assert_parses_to(
        "bar { foo = 42, baz = ${bar.foo} }\nbar { foo = 43 }",
        json!({"bar":{"foo":43,"baz":43}}),
    );
    assert_parses_to(
        "bar { a = ${foo.d}, b = 1 }\nbar.b = 3\nfoo { c = ${bar.b}, d = 2 }\nfoo.d = 4",
        json!({"bar":{"a":4,"b":3},"foo":{"c":3,"d":4}}),
    );
    assert_parses_to(
        "foo { a { c = 1 } }\nfoo = ${foo.a}\nfoo { a = 2 }",
        json!({"foo":{"a":2,"c":1}}),
    );
    assert_parses_to(
        "a = ${?none}\nb = [${?none}, 1]\nc = x${?none}y\nd { e = ${?none} }\nf = 1\nf = ${?none}",
        json!({"b":[1],"c":"xy","d":{},"f":1}),
    );
    assert_parses_to("o = {p = 5}\no.p.q = 1\nr = ${?o.p.q}", json!({"o":{"p":{"q":1}},"r":1}));
    assert_parses_to("o.p.q = 1\no.p = 5\nr = ${?o.p.q}", json!({"o":{"p":5}}));
    assert_parses_to(
        "users = [{name = ${n}}]\nn = corda",
        json!({"users":[{"name":"corda"}],"n":"corda"}),
    );
    assert_rejected("a = ${b}", "1:5", "`${b}` is neither a key");
    assert_rejected("a = ${b}\nb = ${c}\nc = ${b}", "3:5", "is a circular reference");
    assert_rejected("a = ${a}", "1:5", "neither a key");
}

#[test]
fn environment_substitution() {
    assert_parses_to(
        "a = ${HOST}\nb = ${?EMPTY}\nc = ${HOST}\":\"${PORT}",
        json!({"a":"lb.example","b":"","c":"lb.example:10002"}),
    );
    // Keys of the file take precedence, except inside quotes, where only environment variables are
    // expanded.
    assert_parses_to(
        "HOST = mine\na = ${HOST}\nb = \"${HOST}:${PORT}\"",
        json!({"HOST":"mine","a":"mine","b":"lb.example:10002"}),
    );
    assert_parses_to(
        r#"a = "${?NOT_SET}x", b = "\u0024{HOST}", c = "${not a name} $5 ${}""#,
        json!({"a":"x","b":"${HOST}","c":"${not a name} $5 ${}"}),
    );
    assert_rejected("\n  a = \"x${DB_PASSWORD}\"", "2:9", "`DB_PASSWORD` is not set");
    // All undefined variables are reported together, each at its first use.
    assert_rejected(
        "z = ${ONE}\na = [\"${TWO}\", ${ONE}]\nb { c = ${THREE}, d += ${?FOUR} }",
        "1:5",
        "is optional. Also undefined: `TWO` at node.conf:2:7, `THREE` at node.conf:3:9",
    );
}

#[test]
fn key_may_follow_closing_brace() {
    assert_parses_to(
        "rpc {\n a=1\n}security {\n b=2\n} c=3",
        json!({"rpc":{"a":1},"security":{"b":2},"c":3}),
    );
}

#[test]
fn syntax_errors_report_position() {
    assert_rejected("a {\n  b = 1\n", "3:1", "opened with `{` in line 1");
    assert_rejected("a = [1,\n", "2:1", "opened with `[` in line 1");
    assert_rejected("a = \"abc\nb = 1", "1:5", "not closed on its line");
    assert_rejected("a = \"abc", "1:5", "closing quote");
    assert_rejected("a = \"\"\"abc\"\"", "1:5", "closing triple quotes");
    assert_rejected("a = 1\nmyLeg", "2:1", "the file ends after the key `myLeg`");
    assert_rejected("a = 1\nmyLeg\nb = 2", "2:1", "followed by the end of the line");
    assert_rejected("a =", "1:1", "has no value");
    assert_rejected("a = 1\n}", "2:1", "without a matching `{`");
    assert_rejected("{ a = 1 } }", "1:11", "after the closing");
    assert_rejected("[1]", "1:1", "not a list");
    assert_rejected("a = ,", "1:1", "has no value");
    assert_rejected("a = 1,,b = 2", "1:7", "comma");
    assert_rejected("a = jdbc:x", "1:9", "double quotes");
    assert_rejected("a = pa$$", "1:7", "double quotes");
    assert_rejected("a = \"\\x\"", "1:6", "escape");
    assert_rejected("a = \"\\ud800\"", "1:6", "\\u");
    assert_rejected("a..b = 1", "1:1", "dot");
    assert_rejected(".a = 1", "1:1", "dot");
    assert_rejected("a. = 1", "1:1", "ends with a dot");
    assert_rejected("= 1", "1:1", "a key is expected");
    assert_rejected("a = ${b", "1:5", "inside a substitution");
    assert_rejected("a = [1 }", "1:8", "list");
    assert_rejected("a = [1, }", "1:9", "inside the list");
    assert_rejected("a = [b = 1]", "1:8", "double quotes");
    assert_rejected("include \"x\"", "1:1", "not a file");
}

#[test]
fn truncated_braced_file_is_rejected() {
    let text = "{ a = \"x\", b { c = [1, ${?X}, \"\"\"t\"\"\"] } d = y }";
    assert!(parse_to_json(text).is_ok());
    for end in 1..text.len() {
        assert!(parse_to_json(&text[..end]).is_err(), "{}", &text[..end]);
    }
}

#[test]
fn malicious_input_hits_limits() {
    let nested = |open: &str, close: &str| {
        let count = 100_000;
        format!("a = {}{}", open.repeat(count), close.repeat(count))
    };
    for text in
        [nested("[", "]"), nested("{a=", "}"), format!("{} = 1", "a.".repeat(100_000) + "a")]
    {
        let error = parse_to_json(&text).unwrap_err();
        assert!(
            error.contains("nested more than") || error.contains("more than 64 parts"),
            "{error}"
        );
    }
    // An exponential expansion, then an excessively long chain of references.
    let bomb: String = (0..60).map(|n| format!("k{} = ${{k{n}}}${{k{n}}}\n", n + 1)).collect();
    let error = parse_to_json(&format!("k0 = lol\n{bomb}")).unwrap_err();
    assert!(error.contains("beyond the size limit"), "{error}");
    let chain: String = (0..1000).map(|n| format!("k{n} = ${{k{}}}\n", n + 1)).collect();
    let error = parse_to_json(&format!("{chain}k1000 = 1")).unwrap_err();
    assert!(error.contains("levels deep"), "{error}");
    // Many assignments to one key are legitimate: each refers to the previous value only once.
    let steps = 800;
    let list = parse_to_json(&"a += x\n".repeat(steps)).unwrap();
    assert_eq!(list["a"].as_array().unwrap().len(), steps);
    let text = parse_to_json(&format!("a = s\n{}", "a = ${a}t\n".repeat(steps))).unwrap();
    assert_eq!(text["a"].as_str().unwrap().len(), steps + 1);
}

#[test]
fn included_files() {
    let dir = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| std::fs::write(dir.path().join(name), text).unwrap();
    let load = || parse_file(&dir.path().join("node.conf"), &environment());
    let assert_fails = |expected_text: &str| {
        let error = load().unwrap_err().to_string();
        assert!(error.contains(expected_text), "{expected_text}: {error}");
    };
    std::fs::create_dir(dir.path().join("sub")).unwrap();
    write(
        "node.conf",
        "include \"base\"\ndb { include file(\"sub/db.conf\"), port = 2 }\n\
         include \"missing\"\nx = ${y}\ny = 3",
    );
    write("base.conf", "y = 1\nz = ${y}\n");
    write(
        "sub/db.conf",
        "{ host = h, port = 1\n url = ${host}\":\"${port}${outer}, include \"more.conf\" }\n",
    );
    write("sub/more.conf", "user = u");
    // This fails because `outer` is not defined yet.
    assert_fails("sub/db.conf:2:");
    write("base.conf", "y = 1\nz = ${y}\nouter = e\n");
    assert_eq!(
        load().unwrap().to_json(),
        json!({"y":3,"z":3,"x":3,"outer":"e","db":{"host":"h","port":2,"url":"h:2e","user":"u"}})
    );
    for (text, expected_text) in [
        ("include required(\"absent.conf\")", "does not exist"),
        ("include url(\"http://x\")", "only files"),
        ("include \"node.conf\"", "include itself"),
        ("include file(\"base.conf\"", "`)` is missing"),
        ("include \"sub\"", "cannot be read"),
    ] {
        write("node.conf", text);
        assert_fails(expected_text);
    }
    write("node.conf", &"include \"node.conf\"\n".repeat(3));
    assert!(load().is_err());
    std::fs::write(dir.path().join("node.conf"), b"a = 1\nb = \xff").unwrap();
    assert_fails("not valid UTF-8 in line 2");
    write("node.conf", &" ".repeat(MAX_FILE_BYTES as usize + 1));
    assert_fails("larger than");
    std::fs::remove_file(dir.path().join("node.conf")).unwrap();
    let error = load().unwrap_err();
    assert!(
        error.to_string().ends_with("node.conf: the file cannot be read") && error.source.is_some(),
        "{error}"
    );
}

#[test]
fn values_have_origins_and_debug_hides_secrets() {
    let text = "a = 1\nkeyStorePassword = \"s3cret\"";
    let value = parse_str(text, "node.conf", &environment()).unwrap();
    let password = &value.as_object().unwrap()["keyStorePassword"];
    assert_eq!(password.origin.to_string(), "node.conf:2:20");
    assert!(!format!("{value:?} {password:?} {:?}", environment()).contains("s3cret"));
    assert!(!format!("{:?}", environment()).contains("lb.example"));
}

// Property tests.

/// Generates JSON values that the JSON and HOCON parsers should read identically.
fn json_value() -> impl Strategy<Value = serde_json::Value> {
    let leaf = prop_oneof![
        any::<bool>().prop_map(serde_json::Value::from),
        any::<i32>().prop_map(serde_json::Value::from),
        "[ -~]{0,12}".prop_map(serde_json::Value::from),
        "\\PC{0,6}".prop_map(serde_json::Value::from),
    ];
    leaf.prop_recursive(4, 24, 5, |inner| {
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..4).prop_map(serde_json::Value::from),
            prop::collection::btree_map("[a-z]{1,3}", inner, 0..4)
                .prop_map(|members| serde_json::Value::Object(members.into_iter().collect())),
        ]
    })
}

/// Generates a realistic document with keys on several lines that override and refer to each other.
///
/// Contrary to the specification, `hocon-rs` keeps an object that a later string overrides if the
/// key has ever had a substitution or concatenation. To avoid that bug, every substitution and
/// concatenation gets its own key.
fn document() -> impl Strategy<Value = String> {
    let key = "[abc](\\.[abc]){0,2}";
    let value = prop_oneof![
        4 => "[a-z]{1,4}|[1-9][0-9]{0,3}|true|null|\"[a-z .=]{0,6}\"",
        1 => Just("[1, x, {p = 1}]".to_owned()),
        1 => Just("{ a = 1, b { c = 2 } }".to_owned()),
    ];
    let separator = prop_oneof![Just(" = "), Just(": "), Just("=")];
    let expected_text = "[a-z]{1,3} [a-z0-9]{1,3}( \"[a-z ]{0,2}\")?";
    prop::collection::vec((key, separator, value, "[abcxd](\\.[abck])?", expected_text), 0..8)
        .prop_map(|members| {
            let mut text = "x { a = one, b { k = v }, c = [1] } // known\n".to_owned();
            for (index, (key, separator, value, reference, expected_text)) in
                members.into_iter().enumerate()
            {
                text += &format!("{key}{separator}{value}\n");
                text += &format!("s{index}{separator}${{?{reference}}}\n");
                text += &format!("t{index}{separator}{expected_text}\n");
            }
            text
        })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(512))]

    #[test]
    fn any_text_is_read_or_refused(text in "[a-c.=:{}\\[\\]\",$?+#/\\\\ \n1]{0,60}|\\PC{0,60}") {
        let _ = parse_to_json(&text);
    }

    #[test]
    fn any_damage_to_a_real_file_is_read_or_refused(
        at in 0usize..600, cut in 0usize..20, insert in "[\\PC\n\"{}$]{0,4}"
    ) {
        let mut text: Vec<char> = CORDA_EXAMPLE.chars().collect();
        let at = at.min(text.len());
        let end = (at + cut).min(text.len());
        text.splice(at..end, insert.chars());
        let damaged: String = text.into_iter().collect();
        let _ = parse_to_json(&damaged);
    }

    #[test]
    fn json_round_trips(value in json_value()) {
        let text = serde_json::to_string_pretty(&json!({"root": value})).unwrap();
        // Expanding `${…}` inside quotes is a Quorate extension that JSON does not have.
        prop_assume!(!text.contains("${"));
        prop_assert_eq!(parse_to_json(&text), Ok(json!({"root": value})));
    }

    #[test]
    fn another_implementation_agrees(text in document()) {
        let reference: Result<serde_json::Value, _> = hocon_rs::Config::parse_str(&text, None);
        if let Ok(reference) = reference {
            prop_assert_eq!(parse_to_json(&text), Ok(reference), "{}", text);
        }
    }
}

const CORDA_EXAMPLE: &str = r#"
p2pAddress : "${HOST}:${PORT}"
rpcSettings {
    address : "${HOST}:10003"
}
myLegalName : "O=Corda HA, L=London, C=GB"
rpcUsers=[
    {
        user=corda
        permissions=[
            ALL
        ]
    }
]
database.runMigration = true
dataSourceProperties = {
    dataSourceClassName = "org.postgresql.ds.PGSimpleDataSource"
    dataSource.url = "jdbc:postgresql://${HOST}:5432/db" // ours
    dataSource.user = ${HOST}
}
enterpriseConfiguration = {
    mutualExclusionConfiguration = {
        on = true
        updateInterval = 20000
    }
}
"#;
