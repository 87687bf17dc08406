//! Tests that only a complete draft becomes an attachment, and that all other drafts are deleted.

use quorate_flow::{
    AttachmentHandle, ContentId, DraftPiece, Finality, PIECE_BYTES, StatesToRecord, StepCommit,
};
use quorate_storage::Engine::{Postgres, Sqlite};
use quorate_storage::{Draft, Engine, RejectionError, UnitOfWork, delete_outdated_drafts};
use rstest::rstest;

use crate::support::*;

const FILE: &[u8] = b"a file";

/// Deletes the outdated drafts, and returns the number of drafts and of contents that remain.
async fn sweep(node: &Node) -> (usize, usize) {
    let swept = delete_outdated_drafts::<Box<dyn std::error::Error>>(&node.store, &node.writer);
    swept.await.unwrap();
    let count = async |sql| node.store.ad_hoc_query(sql, 100).await.unwrap().len();
    let drafts = count("SELECT 1 FROM attachment_drafts").await;
    (drafts, count("SELECT DISTINCT content_id FROM attachment_pieces").await)
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn any_range_can_be_read(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    let bytes = Vec::from_iter((0..300_000_u32).flat_map(u32::to_le_bytes));
    let mut draft = Draft::default();
    for chunk in bytes.chunks(100_001) {
        draft.append(&node.writer, chunk).await.unwrap();
    }
    let handle = draft.handle();
    assert_eq!(handle, AttachmentHandle::of(handle.content, &bytes));
    assert!(node.store.attachment(&handle.id).await.unwrap().is_none());
    node.commit(draft.finish("user me".into())).await;
    assert_eq!(node.store.attachment(&handle.id).await.unwrap().unwrap().handle, handle);
    for range in [0..0, 0..1_200_000, 65_535..65_537, 65_536..131_072, 999_999..1_100_000] {
        let read = node.store.read_attachment(handle.content, range.clone()).await.unwrap();
        assert!(read == bytes[range.start as usize..range.end as usize], "{range:?}");
    }
    node.store.read_attachment(handle.content, 1..1_200_001).await.unwrap_err();

    node.commit(UnitOfWork::attachment(&bytes, "user other".into())).await;
    node.commit(UnitOfWork::attachment(b"", "user other".into())).await;
    assert_eq!(sweep(&node).await, (0, 1));
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn expired_upload_cannot_be_completed(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let node = node(&db).await;
    let mut draft = Draft::default();
    draft.append(&node.writer, &vec![7; 5 * PIECE_BYTES + 1]).await.unwrap();
    assert_eq!(sweep(&node).await, (1, 1));
    db.run_sql("UPDATE attachment_drafts SET written_at = written_at - 601000000").await;
    assert_eq!(sweep(&node).await, (0, 0));
    let error = rejection(node.commit_error(draft.finish("user me".into())).await);
    assert!(matches!(*error, RejectionError::IncompleteDraft), "{error}");
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn draft_of_a_flow_is_stored_with_its_step_or_ends_with_the_flow(
    #[values(Sqlite, Postgres)] engine: Engine,
) {
    let node = new_node(engine).await;
    let handle = |number: u64| AttachmentHandle::of(ContentId([number as u8; 16]), FILE);
    // Three flows receive the same attachment.
    for number in 1..=3 {
        let charge = Some((them().name, 100));
        let content = handle(number).content;
        let piece = Some(DraftPiece { content, offset: 0, bytes: FILE.to_vec(), charge });
        node.commit(UnitOfWork::step(StepCommit { piece, ..start(flow(number), None) })).await;
    }
    let used = async || node.store.staging_usage(&them().name, None).await.unwrap().bytes;
    assert_eq!((used().await, sweep(&node).await), (300, (3, 3)));

    let transaction = transaction(&[], [coin(1, "USD", &us())]);
    let recorded_by = |number, draft| StepCommit {
        recordings: recording(&transaction, StatesToRecord::None, Finality::Final).recordings,
        attachments: vec![handle(draft)],
        ..step(flow(number))
    };
    let id = handle(1).id;
    // There is no such flow, and no such draft.
    for step in [recorded_by(4, 1), recorded_by(1, 4)] {
        rejection(node.commit_error(UnitOfWork::step(step)).await);
        assert!(node.store.transactions(&[transaction.id()]).await.unwrap().is_empty());
        assert!(node.store.attachment(&id).await.unwrap().is_none());
    }
    node.commit(steps(vec![recorded_by(1, 1), recorded_by(2, 2)])).await;
    node.commit(UnitOfWork::step(recorded_by(1, 1))).await;
    assert_eq!((used().await, sweep(&node).await), (200, (2, 3)));

    node.commit(steps(Vec::from_iter((1..=3).map(|number| end(flow(number), "1"))))).await;
    assert_eq!((sweep(&node).await, used().await), ((0, 1), 0));
    let content = node.store.attachment(&id).await.unwrap().unwrap().handle.content;
    assert_eq!(node.store.read_attachment(content, 0..6).await.unwrap(), FILE);
}
