//! The multipart form of a request to join a channel, as an HTTP request (see `http_request`).

use axum::body::Body;
use quorate_orderer::fuzzing;

use crate::support::{block_on, http_request};

const MAX_BYTES: usize = 2048;

pub(crate) fn run(input: &[u8]) -> Option<()> {
    let request = http_request(input)?;
    let body = request.body().clone();
    let file = block_on(fuzzing::join_form(request.map(Body::from), MAX_BYTES))?;
    assert!(body.len() <= MAX_BYTES);
    assert!(file.is_empty() || body.windows(file.len()).any(|bytes| file == bytes));
    Some(())
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let form = "--b0\r\nContent-Disposition: form-data; name=\"config-block\"; filename=\"b\"\r\n\
                Content-Type: application/octet-stream\r\n\r\nblock\r\n--b0--\r\n";
    let request = |parameters| {
        format!("POST /\ncontent-type:multipart/form-data; {parameters}\n\n{form}").into_bytes()
    };
    ["boundary=b0", "charset=\"a b\"; Boundary=\"b0\""].map(request).into()
}
