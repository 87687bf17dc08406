//! Parses Fabric's policy language: `ANY Writers`, `AND('A.member', OR('B.admin', 'C.peer'))`,
//! `OutOf(2, 'A.member', 'B.member', 'C.member')`.

use prost::Message;
use quorate_fabric::proto::common::{
    ImplicitMetaPolicy, MspPrincipal, MspRole, SignaturePolicy, SignaturePolicyEnvelope,
    implicit_meta_policy::Rule,
    msp_principal::Classification,
    msp_role::MspRoleType,
    signature_policy::{NOutOf, Type},
};

/// The maximum nesting depth of policy gates (`AND`, `OR`, `OutOf`). Protobuf decoders reject much
/// deeper nesting.
const MAX_DEPTH: usize = 32;

/// A syntax error in a policy rule.
#[derive(Debug, thiserror::Error)]
pub(super) enum RuleError {
    #[error("expected two space separated tokens, but got {0}")]
    WordCount(usize),
    #[error("unknown rule type '{0}', expected ALL, ANY, or MAJORITY")]
    UnknownType(String),
    #[error("unrecognized token '{0}' in policy string")]
    UnknownToken(String),
    #[error("a quoted string is not closed")]
    UnclosedQuote,
    #[error("expected {0}, found {1}")]
    Expected(&'static str, String),
    #[error("unexpected end of the rule")]
    UnexpectedEnd,
    #[error("unexpected {0} after the end of the rule")]
    Trailing(String),
    #[error("a principal is not allowed without a gate: write OR('...')")]
    NoGate,
    #[error("gates are nested more than {MAX_DEPTH} levels deep")]
    TooDeep,
    #[error("the first argument of OutOf must be a number")]
    NoThreshold,
    #[error("expected at least two arguments to OutOf")]
    NoOperands,
    #[error("invalid t-out-of-n predicate, t {n}, n {count}")]
    Threshold { n: i32, count: i32 },
    #[error("error parsing principal {0}")]
    Principal(String),
}

/// Parses an implicit meta policy of the form `ANY|ALL|MAJORITY <policy name>`.
pub(super) fn implicit_meta(text: &str) -> Result<ImplicitMetaPolicy, RuleError> {
    let words: Vec<&str> = text.split(' ').collect();
    let [rule, sub_policy] = words[..] else {
        return Err(RuleError::WordCount(words.len()));
    };
    let rule = Rule::from_str_name(rule).ok_or_else(|| RuleError::UnknownType(rule.to_owned()))?;
    Ok(ImplicitMetaPolicy { sub_policy: sub_policy.to_owned(), rule: rule as i32 })
}

/// Parses a signature policy: a gate (`AND`, `OR` or `OutOf`) whose operands are principals or
/// other gates.
pub(super) fn signature(text: &str) -> Result<SignaturePolicyEnvelope, RuleError> {
    let mut parser = Parser { rest: text };
    let term = parser.term(0)?;
    if let Some(token) = parser.token()? {
        return Err(RuleError::Trailing(token.to_string()));
    }
    let Term::Gate(gate) = term else {
        return Err(RuleError::NoGate);
    };
    let mut identities = Vec::new();
    let rule = assemble(gate, &mut identities);
    Ok(SignaturePolicyEnvelope { version: 0, rule: Some(rule), identities })
}

pub(super) fn n_out_of(n: i32, rules: Vec<SignaturePolicy>) -> SignaturePolicy {
    SignaturePolicy { r#type: Some(Type::NOutOf(NOutOf { n, rules })) }
}

enum Term {
    Principal(MspPrincipal),
    Gate(Gate),
}

struct Gate {
    n: i32,
    terms: Vec<Term>,
}

/// Converts a policy gate (`AND`, `OR` or `OutOf`) to protobuf and numbers its principals as
/// `configtxgen` does. The principals of nested gates come before the gate's own, and duplicate
/// principals are kept.
fn assemble(gate: Gate, identities: &mut Vec<MspPrincipal>) -> SignaturePolicy {
    let mut rules = vec![SignaturePolicy::default(); gate.terms.len()];
    let mut principals = Vec::new();
    for (position, term) in gate.terms.into_iter().enumerate() {
        match term {
            Term::Gate(inner) => rules[position] = assemble(inner, identities),
            Term::Principal(principal) => principals.push((position, principal)),
        }
    }
    for (position, principal) in principals {
        // There are fewer principals than characters in the rule, so the index fits.
        let index = i32::try_from(identities.len()).unwrap_or(i32::MAX);
        rules[position].r#type = Some(Type::SignedBy(index));
        identities.push(principal);
    }
    n_out_of(gate.n, rules)
}

struct Parser<'a> {
    rest: &'a str,
}

#[derive(PartialEq)]
enum Token<'a> {
    Open,
    Close,
    Comma,
    Word(&'a str),
    Quoted(&'a str),
}

impl Token<'_> {
    fn instead_of(&self, expected: &'static str) -> RuleError {
        RuleError::Expected(expected, self.to_string())
    }
}

impl std::fmt::Display for Token<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Open => f.write_str("'('"),
            Self::Close => f.write_str("')'"),
            Self::Comma => f.write_str("','"),
            Self::Word(text) | Self::Quoted(text) => write!(f, "'{text}'"),
        }
    }
}

impl<'a> Parser<'a> {
    fn token(&mut self) -> Result<Option<Token<'a>>, RuleError> {
        self.rest = self.rest.trim_start();
        let Some(first) = self.rest.chars().next() else {
            return Ok(None);
        };
        let (token, length) = match first {
            '(' => (Token::Open, 1),
            ')' => (Token::Close, 1),
            ',' => (Token::Comma, 1),
            '\'' | '"' | '`' => {
                let inner = &self.rest[1..];
                let end = inner.find(first).ok_or(RuleError::UnclosedQuote)?;
                (Token::Quoted(&inner[..end]), end + 2)
            }
            c if c.is_ascii_alphanumeric() => {
                let end = self.rest.find(|c: char| !c.is_ascii_alphanumeric() && c != '.');
                let end = end.unwrap_or(self.rest.len());
                (Token::Word(&self.rest[..end]), end)
            }
            other => return Err(RuleError::UnknownToken(other.to_string())),
        };
        self.rest = &self.rest[length..];
        Ok(Some(token))
    }

    fn expect_token(&mut self) -> Result<Token<'a>, RuleError> {
        self.token()?.ok_or(RuleError::UnexpectedEnd)
    }

    fn term(&mut self, depth: usize) -> Result<Term, RuleError> {
        if depth > MAX_DEPTH {
            return Err(RuleError::TooDeep);
        }
        match self.expect_token()? {
            Token::Quoted(text) => principal(text).map(Term::Principal),
            Token::Word(gate) => self.gate(gate, depth).map(Term::Gate),
            Token::Open => {
                let term = self.term(depth + 1)?;
                match self.expect_token()? {
                    Token::Close => Ok(term),
                    other => Err(other.instead_of("')'")),
                }
            }
            other => Err(other.instead_of("a gate or a principal")),
        }
    }

    fn gate(&mut self, name: &str, depth: usize) -> Result<Gate, RuleError> {
        let out_of = matches!(name, "OutOf" | "outof" | "OUTOF");
        let and = matches!(name, "And" | "and" | "AND");
        if !(out_of || and || matches!(name, "Or" | "or" | "OR")) {
            return Err(RuleError::UnknownToken(name.to_owned()));
        }
        match self.expect_token()? {
            Token::Open => {}
            other => return Err(other.instead_of("'('")),
        }
        let mut n = None;
        if out_of {
            let number = match self.expect_token()? {
                Token::Word(text) | Token::Quoted(text) => {
                    text.parse::<f64>().ok().filter(|n| n.is_finite()).map(|n| n as i32)
                }
                _ => None,
            };
            n = Some(number.ok_or(RuleError::NoThreshold)?);
            if self.expect_token()? != Token::Comma {
                return Err(RuleError::NoOperands);
            }
        }
        let mut terms = vec![self.term(depth + 1)?];
        loop {
            match self.expect_token()? {
                Token::Comma if self.rest.trim_start().starts_with(')') => {}
                Token::Comma => terms.push(self.term(depth + 1)?),
                Token::Close => break,
                other => return Err(other.instead_of("',' or ')'")),
            }
        }
        let count = i32::try_from(terms.len()).unwrap_or(i32::MAX);
        let n = n.unwrap_or(if and { count } else { 1 });
        // The threshold may exceed the number of operands by one, which expresses a policy that can
        // never be satisfied.
        if n < 0 || n > count.saturating_add(1) {
            return Err(RuleError::Threshold { n, count });
        }
        Ok(Gate { n, terms })
    }
}

fn principal(text: &str) -> Result<MspPrincipal, RuleError> {
    let error = || RuleError::Principal(text.to_owned());
    let (msp, role) = text.rsplit_once('.').ok_or_else(error)?;
    let role = match role {
        "member" => MspRoleType::Member,
        "admin" => MspRoleType::Admin,
        "client" => MspRoleType::Client,
        "peer" => MspRoleType::Peer,
        "orderer" => MspRoleType::Orderer,
        _ => return Err(error()),
    };
    let allowed = |c: char| c.is_ascii_alphanumeric() || c == '.' || c == '-';
    if msp.is_empty() || !msp.chars().all(allowed) {
        return Err(error());
    }
    Ok(MspPrincipal {
        principal_classification: Classification::Role as i32,
        principal: MspRole { msp_identifier: msp.to_owned(), role: role as i32 }.encode_to_vec(),
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use proptest::prelude::*;

    /// Parses a signature policy and returns the rule, with principals as indexes, and the list of
    /// principals.
    fn read(text: &str) -> Result<(String, String), RuleError> {
        fn show(rule: &SignaturePolicy) -> String {
            match rule.r#type.as_ref().unwrap() {
                Type::SignedBy(index) => index.to_string(),
                Type::NOutOf(gate) => {
                    let rules: Vec<String> = gate.rules.iter().map(show).collect();
                    format!("{}({})", gate.n, rules.join(" "))
                }
            }
        }
        let policy = signature(text)?;
        let identities = policy.identities.iter().map(|identity| {
            let role = MspRole::decode(&identity.principal[..]).unwrap();
            let kind = role.role().as_str_name().to_lowercase();
            format!("{}.{kind}", role.msp_identifier)
        });
        let identities = identities.collect::<Vec<_>>().join(" ");
        Ok((show(&policy.rule.unwrap()), identities))
    }

    #[test]
    fn gates_are_parsed() {
        let assert_parses = |text: &str, rule: &str, identities: &str| {
            let expected = (rule.to_owned(), identities.to_owned());
            assert_eq!(read(text).unwrap(), expected, "{text}");
        };
        assert_parses("OR('A.member')", "1(0)", "A.member");
        assert_parses("And( 'A-1.x.admin' , \"B.peer\")", "2(0 1)", "A-1.x.admin B.peer");
        assert_parses(
            "outof(2, 'A.client', 'A.client', 'B.orderer')",
            "2(0 1 2)",
            "A.client A.client B.orderer",
        );
        assert_parses("OutOf('1', 'A.client', 'B.client')", "1(0 1)", "A.client B.client");
        assert_parses(
            "OR('A.admin', AND('B.peer', 'C.peer'), 'D.peer')",
            "1(2 2(0 1) 3)",
            "B.peer C.peer A.admin D.peer",
        );
        assert_parses("OutOf(2, 'A.admin')", "2(0)", "A.admin");
        assert_parses("OutOf(0, 'A.admin')", "0(0)", "A.admin");
    }

    #[test]
    fn invalid_rules_report_reason() {
        let assert_rejected = |text: &str, reason: &str| {
            let error = read(text).unwrap_err().to_string();
            assert!(error.contains(reason), "{text}: {error}");
        };
        assert_rejected("", "unexpected end of the rule");
        assert_rejected("'A.member'", "without a gate");
        assert_rejected("OR('A.boss')", "error parsing principal A.boss");
        assert_rejected("OR('member')", "error parsing principal member");
        assert_rejected("OR('A_B.member')", "error parsing principal");
        assert_rejected("XOR('A.member')", "unrecognized token 'XOR'");
        assert_rejected("OR('A.member'", "unexpected end of the rule");
        assert_rejected("OR('A.member)", "not closed");
        assert_rejected("OR()", "expected a gate or a principal");
        assert_rejected("OR('A.member') OR('A.member')", "after the end");
        assert_rejected("OutOf(3, 'A.member')", "t 3, n 1");
        assert_rejected("OutOf('A.member', 'A.member')", "must be a number");
        assert_rejected("OR('A.member'; 'B.member')", "unrecognized token ';'");
        assert_rejected(&"OR(".repeat(100), "deep");
        let meta_error = |text: &str| implicit_meta(text).unwrap_err().to_string();
        assert!(meta_error("ANY").contains("but got 1"));
        assert!(meta_error("any Admins").contains("unknown rule type 'any'"));
    }

    proptest! {
        #[test]
        fn no_text_panics(text in "(OR|AND|OutOf|[('\",)A.é0-9 ]|member){0,30}") {
            let _ = (signature(&text), implicit_meta(&text));
        }
    }
}
