//! Replays a recorded Broadcast or Deliver case and reports the differences.

use bytes::Bytes;
use quorate_testkit::poll::TIMEOUT;
use serde_json::Value;

use super::{Call, CallEvent, CallStatus, Delivery, GrpcConnection, bytes, same_text, text};

/// Descriptions of the responses that differ from the recording.
pub(crate) type Differences = Vec<String>;

/// The requests of a case of `statuses.json`.
pub(crate) fn requests(case: &Value) -> Vec<Bytes> {
    let files = case["requests"].as_array().unwrap();
    files.iter().map(|file| bytes(&format!("statuses/{}", file.as_str().unwrap()))).collect()
}

/// The cases of one kind that were recorded in one setup, in their order.
pub(crate) fn cases<'a>(recorded: &'a Value, kind: &str, setup: &str) -> Vec<&'a Value> {
    let all = recorded[kind].as_array().unwrap();
    let cases: Vec<_> = all.iter().filter(|case| text(case, "setup") == setup).collect();
    assert!(!cases.is_empty(), "there are cases of {setup}");
    cases
}

/// Sends the requests of a Broadcast case, and compares the responses and the final status.
pub(crate) async fn broadcast(line: &GrpcConnection, case: &Value) -> Differences {
    broadcast_requests(line, case, requests(case)).await
}

/// Like [`broadcast`], but sends `requests` instead of the recorded ones.
pub(crate) async fn broadcast_requests(
    line: &GrpcConnection,
    case: &Value,
    requests: Vec<Bytes>,
) -> Differences {
    let name = text(case, "name");
    let mut differences = Differences::new();
    let mut call = line.broadcast().await;
    for request in requests {
        call.send(request);
    }
    for expected in case["answers"].as_array().unwrap() {
        match call.response().await {
            Ok((status, info)) => {
                if Some(i64::from(status)) != expected["status"].as_i64()
                    || !same_text(&info, text(expected, "info"))
                {
                    differences.push(format!(
                        "{name}: got {status} `{info}`\n    recorded {} `{}`",
                        expected["status"],
                        text(expected, "info")
                    ));
                }
            }
            Err(ended) => {
                differences.push(format!("{name}: {ended:?} where {expected} was recorded"));
                return differences;
            }
        }
    }
    differences.extend(end(&mut call, case).await);
    differences
}

/// Sends the requests of a Deliver case and compares the blocks, statuses and end of the call. Runs
/// `meanwhile` after the existing blocks have been delivered.
pub(crate) async fn deliver(
    line: &GrpcConnection,
    case: &Value,
    mut meanwhile: Option<impl Future<Output = ()>>,
) -> Differences {
    let name = text(case, "name");
    let mut call = line.deliver().await;
    for request in requests(case) {
        call.send(request);
    }
    let mut blocks: Vec<u64> = Vec::new();
    let mut statuses = Vec::new();
    let blocks_expected: Vec<u64> = numbers(&case["blocks"]);
    let height = case["height_before"].as_u64().unwrap_or(0);
    let stored = blocks_expected.iter().filter(|number| **number < height).count();
    let statuses_expected: Vec<i64> = case["statuses"]
        .as_array()
        .unwrap()
        .iter()
        .filter_map(|status| status["status"].as_i64())
        .collect();
    let mut differences = Differences::new();
    while blocks.len() < blocks_expected.len() || statuses.len() < statuses_expected.len() {
        // A slow orderer can be silent before it has sent the blocks that it already has. Wait for
        // them first.
        if blocks.len() >= stored
            && let Some(happens) = meanwhile.take()
        {
            loop {
                match call.try_next().await {
                    Some(CallEvent::Message(message)) => {
                        record_delivery(message, &mut blocks, &mut statuses)
                    }
                    Some(CallEvent::Closed(ended)) => {
                        return vec![format!("{name}: {ended:?} too early")];
                    }
                    None => break,
                }
            }
            happens.await;
            continue;
        }
        match call.next().await {
            CallEvent::Message(message) => record_delivery(message, &mut blocks, &mut statuses),
            CallEvent::Closed(ended) => {
                return vec![format!(
                    "{name}: {ended:?} after blocks {blocks:?} and statuses {statuses:?}"
                )];
            }
        }
    }
    if blocks != blocks_expected || statuses != statuses_expected {
        differences.push(format!(
            "{name}: blocks {blocks:?} and statuses {statuses:?}, \
             recorded {blocks_expected:?} and {statuses_expected:?}"
        ));
    }
    differences.extend(end(&mut call, case).await);
    differences
}

fn numbers(value: &Value) -> Vec<u64> {
    let values = value.as_array().unwrap();
    values.iter().filter_map(Value::as_u64).collect()
}

fn record_delivery(message: Bytes, blocks: &mut Vec<u64>, statuses: &mut Vec<i64>) {
    match Delivery::read(message) {
        Delivery::Block(block) => blocks.push(block.number().0),
        Delivery::Status(status) => statuses.push(status.into()),
    }
}

fn recorded_end(case: &Value) -> &str {
    let end = case["stream_after"].as_str();
    end.or_else(|| case["result"].as_str()).unwrap()
}

/// Checks that the call stays open or ends as recorded in `stream_after` or `result`.
pub(crate) async fn end(call: &mut Call, case: &Value) -> Option<String> {
    let recorded = recorded_end(case);
    let name = text(case, "name");
    if recorded.starts_with("open") {
        let event = call.try_next().await;
        return event.map(|got| format!("{name}: {got:?}, recorded {recorded}"));
    }
    match call.next_within(TIMEOUT / 3).await {
        Some(CallEvent::Closed(ended)) => compare_end(&ended, case),
        other => Some(format!("{name}: {other:?}, recorded {recorded}")),
    }
}

/// Compares how a call ended with `stream_after` or `result`.
pub(crate) fn compare_end(CallStatus(code, message): &CallStatus, case: &Value) -> Option<String> {
    let recorded = recorded_end(case);
    let got = match code {
        0 => "closed with gRPC status OK".to_owned(),
        2 => format!("closed with gRPC status 2 Unknown: {message}"),
        13 => format!("closed with gRPC status 13 Internal: {message}"),
        other => format!("closed with gRPC status {other}: {message}"),
    };
    (!same_text(&got, recorded))
        .then(|| format!("{}: {got}\n    recorded {recorded}", text(case, "name")))
}
