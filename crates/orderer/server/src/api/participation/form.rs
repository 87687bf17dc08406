//! Parses the multipart form of a join or update request, which contains one file. The error
//! messages match those of Fabric and Go.

use axum::body::Body;
use bytes::Bytes;
use futures::stream;
use hyper::Request;
use hyper::header::{CONTENT_TYPE, HeaderMap};

use crate::transport::https::{BodyError, read_body};

/// The name of the form part that contains the config block.
pub(super) const BLOCK_PART: &str = "config-block";

/// The name of the form part that contains the configuration update.
pub(super) const UPDATE_PART: &str = "config-update-envelope";

/// The number of unexpected parts in a request's multipart form after which parsing stops. A single
/// unexpected part already makes the form invalid.
const MAX_PARTS: usize = 8;

/// The reason why the multipart form of a request is rejected. The API returns the message to the
/// client.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum FormError {
    #[error("unsupported Content-Type: [{}]", .0.join(" "))]
    ContentType(Vec<String>),
    #[error("cannot parse Mime media type: mime: {0}")]
    MediaType(&'static str),
    #[error("cannot read form from request body: {0}")]
    Unreadable(String),
    #[error(
        "cannot read form from request body: http: request body too large: the limit is {0} \
         bytes; increase ChannelParticipation.MaxRequestBodySize"
    )]
    TooLarge(usize),
    #[error("form does not contains part key: {0}")]
    MissingPart(&'static str),
    #[error("form contains too many parts")]
    TooManyParts,
}

/// Checks that the request's `Content-Type` is `multipart/form-data`.
pub(super) fn check_content_type(headers: &HeaderMap) -> Result<(), FormError> {
    let types: Vec<String> = headers
        .get_all(CONTENT_TYPE)
        .iter()
        .map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned())
        .collect();
    if types.iter().any(|value| value.contains("multipart/form-data")) {
        return Ok(());
    }
    Err(FormError::ContentType(types))
}

/// Extracts the file `part_name` from the request's form, reading at most `max_bytes` of the body.
pub(super) async fn read_file(
    request: Request<Body>,
    part_name: &'static str,
    max_bytes: usize,
) -> Result<Bytes, FormError> {
    let (head, body) = request.into_parts();
    let content_type = head
        .headers
        .get(CONTENT_TYPE)
        .map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned())
        .unwrap_or_default();
    let boundary = boundary(&content_type)?;
    let unreadable = |reason: &dyn std::fmt::Display| FormError::Unreadable(reason.to_string());
    if boundary.is_empty() {
        return Err(unreadable(&"multipart: boundary is empty"));
    }
    let body = read_body(body, max_bytes).await.map_err(|error| match error {
        BodyError::TooLarge => FormError::TooLarge(max_bytes),
        BodyError::Incomplete => unreadable(&error),
    })?;
    let malformed = |_| unreadable(&"multipart: NextPart: EOF");

    let mut form = multer::Multipart::new(stream::iter([Ok::<_, !>(body)]), boundary);
    let mut file = None;
    let mut other_parts = 0;
    while let Some(part) = form.next_field().await.map_err(malformed)? {
        let is_expected =
            part.name() == Some(part_name) && part.file_name().is_some_and(|name| !name.is_empty());
        let content = part.bytes().await.map_err(malformed)?;
        if !is_expected {
            other_parts += 1;
        } else if file.is_none() {
            // Like Fabric, use the first file if several have this name.
            file = Some(content);
        }
        if other_parts > MAX_PARTS {
            break;
        }
    }
    match file {
        None => Err(FormError::MissingPart(part_name)),
        Some(_) if other_parts > 0 => Err(FormError::TooManyParts),
        Some(file) => Ok(file),
    }
}

/// Returns the `boundary` parameter of a `Content-Type` value, or an empty string if the parameter
/// is absent.
fn boundary(content_type: &str) -> Result<String, FormError> {
    let Some((_, mut rest)) = content_type.split_once(';') else {
        return Ok(String::new());
    };
    let invalid = || FormError::MediaType("invalid media parameter");
    let mut found: Option<String> = None;
    loop {
        rest = rest.trim_start_matches([' ', '\t', ';']);
        if rest.is_empty() {
            return Ok(found.unwrap_or_default());
        }
        let (name, after) = rest.split_once('=').ok_or_else(invalid)?;
        let name = name.trim();
        let is_token = |text: &str| {
            !text.is_empty()
                && text.chars().all(|c| c.is_ascii_graphic() && !"()<>@,;:\\\"/[]?=".contains(c))
        };
        if !is_token(name) {
            return Err(invalid());
        }
        let value;
        if let Some(quoted) = after.strip_prefix('"') {
            let (inner, remainder) = quoted.split_once('"').ok_or_else(invalid)?;
            value = inner;
            rest = remainder;
        } else {
            let end = after.find([';', ' ', '\t']).unwrap_or(after.len());
            (value, rest) = after.split_at(end);
            if !is_token(value) {
                return Err(invalid());
            }
        }
        if name.eq_ignore_ascii_case("boundary")
            && found.replace(value.to_owned()).is_some_and(|previous| previous != value)
        {
            return Err(FormError::MediaType("duplicate parameter name"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn boundary_is_parsed_from_content_type() {
        let invalid = Err("invalid media parameter");
        for (parameters, expected) in [
            ("", Ok("")),
            ("; boundary=abc", Ok("abc")),
            ("; charset=utf-8; Boundary=\"a b\"; x=y", Ok("a b")),
            ("; boundary", invalid),
            ("; boundary=", invalid),
            ("; boundary=\"abc", invalid),
            ("; boundary=a; boundary=b", Err("duplicate parameter name")),
        ] {
            let content_type = format!("multipart/form-data{parameters}");
            assert_eq!(
                boundary(&content_type),
                expected.map(str::to_owned).map_err(FormError::MediaType),
                "{content_type}"
            );
        }
    }
}
