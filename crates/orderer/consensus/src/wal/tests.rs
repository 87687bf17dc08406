//! Model-based tests of the WAL on a simulated disk with crashes, torn writes, a full disk and bit
//! rot.
#![allow(clippy::unwrap_used, clippy::panic)]

mod forged;
mod handle;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};

use bytes::Bytes;
use quorate_testkit::tier;
use raft::eraftpb::{Entry, HardState};
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt as _, SeedableRng as _};

use super::journal::WalWriter;
use super::recovery::segment_name;
use super::*;
use crate::disk::DirectoryDisk;
use crate::simulation::Fault;

/// A small segment size, so that segment rollover and relocation happen often.
const SEGMENT_BYTES: u64 = 2000;

#[derive(Clone, Debug, Default, PartialEq)]
struct Model {
    recovery_state: Option<RecoveryState>,
    state: HardState,
    snapshot: Option<Snapshot>,
    prev_term: u64,
    /// The index of the first element of `entries`.
    first: u64,
    entries: Vec<Entry>,
}

impl Model {
    fn last(&self) -> u64 {
        self.first + self.entries.len() as u64 - 1
    }

    fn term(&self) -> u64 {
        self.entries.last().map_or(self.prev_term, |entry| entry.term)
    }

    /// Generates a random valid write and applies it to the model.
    fn random_write(&mut self, rng: &mut Xoshiro256PlusPlus) -> WalWrite {
        let mut write = WalWrite::default();
        if self.recovery_state.is_none() {
            *self = Self {
                recovery_state: Some(RecoveryState::Joining(CatchUpTarget { term: 2, index: 9 })),
                first: 1,
                ..Self::default()
            };
            write.recovery_state = self.recovery_state;
            return write;
        }
        let snapshot_index = self.snapshot.as_ref().map_or(0, |last| last.index.0);
        match rng.random_range(0..12) {
            0 => {
                let index = self.last() + 1 + rng.random_range(0..5);
                let snapshot = Snapshot {
                    index: LogIndex(index),
                    term: Term(self.term() + 1),
                    members: vec![RaftId(1), RaftId(2), RaftId(3)],
                    data: Bytes::from(vec![7; rng.random_range(0..300)]),
                };
                self.first = index + 1;
                self.prev_term = snapshot.term.0;
                self.entries.clear();
                self.snapshot = Some(snapshot.clone());
                self.state.commit = index;
                write.install = Some(snapshot);
            }
            1 | 2 if self.last() > snapshot_index => {
                let index = snapshot_index + 1 + rng.random_range(0..self.last() - snapshot_index);
                let keep_from = (index + 1).saturating_sub(rng.random_range(0..3)).max(self.first);
                let term_of = |index: u64| match index.checked_sub(self.first) {
                    Some(at) => self.entries[at as usize].term,
                    None => self.prev_term,
                };
                let snapshot = Snapshot {
                    index: LogIndex(index),
                    term: Term(term_of(index)),
                    members: vec![RaftId(1)],
                    data: Bytes::from(vec![9; rng.random_range(0..100)]),
                };
                let prev_term = term_of(keep_from - 1);
                self.entries.drain(..(keep_from - self.first) as usize);
                self.first = keep_from;
                self.prev_term = prev_term;
                self.snapshot = Some(snapshot.clone());
                write.compact = Some(Compaction { snapshot, keep_from, prev_term });
            }
            3 => {
                self.recovery_state = Some(RecoveryState::Normal);
                write.recovery_state = self.recovery_state;
            }
            4 => write.hard_state = Some(self.state.clone()),
            5 => return write,
            _ => {
                let from =
                    self.last() + 1 - rng.random_range(0..3_u64).min(self.last() - snapshot_index);
                self.entries.truncate((from - self.first) as usize);
                let term = self.term() + rng.random_range(0..2);
                for index in from..=from + rng.random_range(0..3) {
                    let data = vec![index as u8; rng.random_range(0..200)];
                    let entry = new_entry(index, term, data);
                    self.entries.push(entry.clone());
                    write.entries.push(entry);
                }
                self.state.term = term;
            }
        }
        write.hard_state = Some(self.state.clone());
        write
    }
}

fn new_entry(index: u64, term: u64, data: impl Into<Bytes>) -> Entry {
    Entry { index, term, data: data.into(), ..Default::default() }
}

fn initial_write() -> WalWrite {
    WalWrite { recovery_state: Some(RecoveryState::Normal), ..WalWrite::default() }
}

/// Returns a compaction that discards the entries up to and including `index`.
fn compaction(index: u64, term: u64) -> Compaction {
    let snapshot =
        Snapshot { index: LogIndex(index), term: Term(term), members: vec![], data: Bytes::new() };
    Compaction { snapshot, keep_from: index + 1, prev_term: term }
}

fn send_result(sender: &Sender<Result<(), WalError>>) -> OnDurable {
    let sender = sender.clone();
    Box::new(move |result| sender.send(result).unwrap())
}

type Models = BTreeMap<GroupId, Model>;

fn recovered_models(writer: &WalWriter, recovered: Vec<RecoveredGroup>) -> Models {
    let shared = writer.shared();
    let read = |group: GroupId, range: Range<u64>| {
        let wal_index = shared.lock_index();
        let found = wal_index.locate_entries(group, range, u64::MAX).unwrap();
        found
            .into_iter()
            .map(|(index, location, file)| file.read_entry(location, group, index).unwrap())
            .collect::<Vec<_>>()
    };
    recovered
        .into_iter()
        .map(|found| {
            let entries = read(found.group, found.first_index..found.last_index + 1);
            let mut terms = VecDeque::new();
            for entry in &entries {
                if terms.back().is_none_or(|&(_, term)| term != entry.term) {
                    terms.push_back((entry.index, entry.term));
                }
            }
            assert_eq!(found.terms, terms);
            let model = Model {
                recovery_state: Some(found.recovery_state),
                state: found.hard_state,
                snapshot: found.snapshot,
                prev_term: found.prev_term,
                first: found.first_index,
                entries,
            };
            (found.group, model)
        })
        .collect()
}

fn open(disk: &SimDisk) -> Result<(WalWriter, Vec<RecoveredGroup>), WalError> {
    let options = WalOptions {
        segment_bytes: SEGMENT_BYTES,
        // Use a different salt each time the WAL is opened.
        salt: u128::from(disk.syncs() + 1).to_le_bytes(),
        ..WalOptions::default()
    };
    WalWriter::open(Arc::new(disk.clone()), options)
}

fn group_id(id: u64) -> GroupId {
    GroupId(u128::from(id).to_be_bytes())
}

/// Repeatedly writes batches, crashes at a random point and recovers. The recovered state must be a
/// prefix of the writes that includes every write reported as durable.
fn run_crash_simulation(seed: u64) {
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
    let disk = SimDisk::new(seed);
    let reopen = || open(&disk).unwrap_or_else(|error| panic!("seed {seed}: {error:?}"));
    let mut durable_models = Models::new();
    for _ in 0..4 {
        let (mut writer, recovered) = reopen();
        assert_eq!(recovered_models(&writer, recovered), durable_models, "seed {seed}");
        let fault = [Fault::Stop, Fault::Stop, Fault::Broken, Fault::Full][rng.random_range(0..4)];
        disk.fail_after(rng.random_range(0..120), fault);
        // The valid recovery outcomes: the state after the last successful flush, or after any
        // later write.
        let mut valid_outcomes = vec![durable_models.clone()];
        for _ in 0..60 {
            let mut models = valid_outcomes.last().unwrap().clone();
            for _ in 0..=rng.random_range(0..4) {
                // Groups with higher ids write rarely, so they pin old segments.
                let group =
                    group_id(rng.random_range(0..3) + if rng.random_bool(0.03) { 3 } else { 0 });
                if rng.random_bool(0.01) && models.remove(&group).is_some() {
                    writer.remove(group);
                } else {
                    let model = models.entry(group).or_default();
                    writer.append(group, model.random_write(&mut rng));
                }
                valid_outcomes.push(models.clone());
            }
            if writer.flush().is_err() {
                writer.append(group_id(0), initial_write());
                assert!(writer.flush().is_err(), "seed {seed}: a failure must be permanent");
                break;
            }
            valid_outcomes.drain(..valid_outcomes.len() - 1);
        }
        drop(writer);
        if rng.random_bool(0.5) {
            disk.restart();
        } else {
            disk.crash();
        }
        let (writer, recovered) = reopen();
        let after = recovered_models(&writer, recovered);
        assert!(
            valid_outcomes.contains(&after),
            "seed {seed}: {after:#?} is not among {valid_outcomes:#?}"
        );
        durable_models = after;
        drop(writer);
        if rng.random_bool(0.5) {
            // Recovered state must survive another crash.
            disk.crash();
        }
    }
}

#[test]
fn recovery_returns_prefix_with_all_durable_writes() {
    for seed in tier::seeds(300, 3000) {
        assert!(
            std::panic::catch_unwind(|| run_crash_simulation(seed)).is_ok(),
            "to replay: TEST_SEED={seed} ./scripts/test -p quorate-consensus \
             --run-ignored only wal::tests::replay_seed"
        );
    }
}

#[test]
#[ignore = "replays the schedule given by TEST_SEED"]
fn replay_seed() {
    run_crash_simulation(tier::replay_seed());
}

/// Returns the file names of the segments, oldest first.
fn segments(disk: &SimDisk) -> Vec<String> {
    let mut names = disk.list().unwrap();
    names.sort();
    names
}

/// Appends `writes` random writes, one per batch. Returns the segment name and offset at which the
/// last batch starts.
fn fill_wal(disk: &SimDisk, writes: u64) -> (String, u64) {
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(1);
    let (mut writer, _) = open(disk).unwrap();
    let mut models = Models::new();
    let shared = writer.shared();
    let newest = || {
        let wal_index = shared.lock_index();
        let (&number, segment) = wal_index.segments.last_key_value().unwrap();
        (segment_name(number), segment.length)
    };
    let mut last = newest();
    for _ in 0..writes {
        let before = newest();
        let group = group_id(rng.random_range(0..3));
        let write = models.entry(group).or_default().random_write(&mut rng);
        writer.append(group, write);
        writer.flush().unwrap();
        let after = newest();
        if after.0 != before.0 {
            last = (after.0, 0);
        } else if after.1 != before.1 {
            last = before;
        }
    }
    last
}

#[test]
fn bit_flip_in_durable_data_is_reported_with_location() {
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(2);
    let mut rejected = 0;
    let mut truncated = 0;
    for round in 0..400 {
        let disk = SimDisk::new(3);
        let (newest, batch) = fill_wal(&disk, 30 + round % 20);
        let names = segments(&disk);
        let name = &names[rng.random_range(0..names.len())];
        let length = disk.open(name).unwrap().length().unwrap();
        let offset = rng.random_range(0..length);
        disk.flip_bit(name, offset as usize, rng.random());
        match open(&disk) {
            Err(WalError::Corrupt { file, offset: at, .. }) => {
                assert!(file.ends_with(name) && at <= offset, "{file} {at} {offset}");
                rejected += 1;
            }
            // The damaged batch held records that were relocated from a deleted segment.
            Err(WalError::Inconsistent { .. }) => assert!(*name == newest && offset >= batch),
            // The bit is in the version field of the start record.
            Err(WalError::UnsupportedVersion { file, .. }) => {
                assert!(file.ends_with(name) && (34..38).contains(&offset));
                rejected += 1;
            }
            Err(error) => panic!("{error}"),
            // Damage in the last batch is indistinguishable from a torn write.
            Ok(_) => {
                assert!(*name == newest && offset >= batch, "{name} {offset}: {newest} {batch}");
                truncated += 1;
            }
        }
    }
    assert!(rejected > 100 && truncated > 5, "{rejected} {truncated}");
}

#[test]
fn start_record_torn_before_its_version_is_discarded() {
    let disk = SimDisk::new(5);
    drop(open(&disk).unwrap());
    let file = disk.open(&segments(&disk)[0]).unwrap();
    let length = super::record::START_LENGTH;
    file.truncate(length as u64).unwrap();
    let version_offset = 34;
    let zeros = vec![0; length - version_offset];
    file.write_at(version_offset as u64, &zeros).unwrap();
    open(&disk).unwrap();
}

#[test]
fn missing_segment_is_detected() {
    let disk = SimDisk::new(4);
    fill_wal(&disk, 60);
    let names = segments(&disk);
    assert!(names.len() > 2);
    disk.remove(&names[1]).unwrap();
    assert!(matches!(open(&disk), Err(WalError::Corrupt { .. })));
}

/// Replaces the state of group 1 with a snapshot that contains `data`.
fn install(writer: &mut WalWriter, data: &[u8]) {
    let snapshot = Snapshot {
        index: LogIndex(1),
        term: Term(1),
        members: vec![RaftId(1)],
        data: Bytes::copy_from_slice(data),
    };
    let write = WalWrite { install: Some(snapshot), ..initial_write() };
    writer.append(group_id(1), write);
    writer.flush().unwrap();
}

/// A payload large enough to fill a segment.
const SEGMENT_FILLER: [u8; SEGMENT_BYTES as usize] = [7; _];

fn contents(disk: &SimDisk, name: &str) -> Vec<u8> {
    let file = disk.open(name).unwrap();
    let mut bytes = vec![0; file.length().unwrap() as usize];
    file.read_at(0, &mut bytes).unwrap();
    bytes
}

#[test]
fn no_old_bytes_remain_after_the_end_of_the_log() {
    const SECRET: &[u8] = b"data of a deleted segment";
    let disk = SimDisk::new(0);
    let (mut writer, _) = open(&disk).unwrap();
    install(&mut writer, &SECRET.repeat(100));
    // Each round starts a new segment with a short write, deletes the previous segment, and fills
    // the new one.
    for data in [&[][..], &SEGMENT_FILLER].repeat(4) {
        install(&mut writer, data);
        let shared = writer.shared();
        let wal_index = shared.lock_index();
        let (&number, head) = wal_index.segments.last_key_value().unwrap();
        assert_eq!(segments(&disk), [segment_name(number)]);
        let bytes = contents(&disk, &segment_name(number));
        assert_eq!(bytes.len() as u64, head.length);
        assert!(!bytes.windows(SECRET.len()).any(|window| window == SECRET));
    }
}

#[test]
fn forged_batch_record_does_not_turn_a_torn_write_into_corruption() {
    // Writes a batch record as client data, damages the write before that record, and reopens the
    // log.
    let reopen = |guess: fn(record::Salt) -> record::Salt| {
        let disk = SimDisk::new(0);
        let (mut writer, _) = open(&disk).unwrap();
        let salt = writer.shared().lock_index().segments[&1].file.salt;
        let end = || contents(&disk, &segment_name(1)).len();
        let empty = end();
        install(&mut writer, &[]);
        // The data are the last bytes of a write, and the next write has the same overhead as this
        // one.
        let write_start = end();
        let data_start = 2 * end() - empty;
        let mut forged = Vec::new();
        record::put_batch(&mut forged, 1, data_start as u64, guess(salt));
        install(&mut writer, &forged);
        let damaged = write_start + record::BATCH_RECORD_LENGTH;
        disk.flip_bit(&segment_name(1), damaged, 0);
        disk.crash();
        open(&disk).map(|(_, recovered)| recovered.len())
    };
    assert_eq!(reopen(|_| [0; 16]).unwrap(), 1);
    // The forgery works with the right salt, so it is the salt that protects the log.
    assert!(matches!(reopen(|salt| salt), Err(WalError::Corrupt { .. })));
}

#[test]
fn damaged_start_record_is_corruption_if_data_follows_it() {
    for has_data in [false, true] {
        let disk = SimDisk::new(0);
        let (mut writer, _) = open(&disk).unwrap();
        if has_data {
            install(&mut writer, &[]);
        }
        let name = segment_name(1);
        let zeros = vec![0; contents(&disk, &name).len()];
        disk.open(&name).unwrap().write_at(0, &zeros).unwrap();
        match open(&disk) {
            Ok(_) => assert!(!has_data),
            Err(WalError::Corrupt { offset: 0, .. }) => assert!(has_data),
            Err(error) => panic!("{error}"),
        }
    }
}

#[test]
fn deleted_segment_stays_readable_for_an_open_reader() {
    let (mut writer, _) = open(&SimDisk::new(0)).unwrap();
    install(&mut writer, &SEGMENT_FILLER);
    let shared = writer.shared();
    let reader = shared.lock_index().group_view(group_id(1)).unwrap();
    for _ in 0..3 {
        install(&mut writer, &SEGMENT_FILLER);
    }
    assert_eq!(reader.snapshot(group_id(1)).unwrap().unwrap().data, SEGMENT_FILLER[..]);
}

#[test]
fn idle_group_does_not_pin_segments() {
    let disk = SimDisk::new(5);
    let (mut writer, _) = open(&disk).unwrap();
    let idle = group_id(100);
    let mut idle_model = Model::default();
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(6);
    writer.append(idle, idle_model.random_write(&mut rng));
    let entry = new_entry(1, 1, b"kept".to_vec());
    idle_model.entries.push(entry.clone());
    let write = WalWrite { entries: vec![entry], ..WalWrite::default() };
    writer.append(idle, write);
    writer.flush().unwrap();
    let mut busy = Model::default();
    for _ in 0..3000 {
        writer.append(group_id(1), busy.random_write(&mut rng));
        writer.flush().unwrap();
        if busy.entries.len() > 20 {
            let compact = compaction(busy.last(), busy.term());
            busy.first = compact.keep_from;
            busy.prev_term = compact.prev_term;
            busy.entries.clear();
            busy.snapshot = Some(compact.snapshot.clone());
            let write = WalWrite { compact: Some(compact), ..WalWrite::default() };
            writer.append(group_id(1), write);
        }
    }
    writer.flush().unwrap();
    assert!(disk.size() < 30 * SEGMENT_BYTES, "{}", disk.size());
    drop(writer);
    let (writer, recovered) = open(&disk).unwrap();
    let found = recovered_models(&writer, recovered);
    assert_eq!(found[&idle], idle_model);
    assert_eq!(found[&group_id(1)], busy);
}

#[test]
fn many_groups_are_recovered_from_real_directory() {
    let dir = tempfile::tempdir().unwrap();
    let groups: Vec<GroupId> = (1..=1000).map(group_id).collect();
    {
        let disk = Arc::new(DirectoryDisk::open(dir.path()).unwrap());
        let (wal, recovered) = Wal::open(disk, WalOptions::default()).unwrap();
        assert!(recovered.is_empty());
        assert!(DirectoryDisk::open(dir.path()).is_err(), "the directory must be locked");
        let (done, durable) = channel();
        for &group in &groups {
            let entries = (1..=3).map(|index| new_entry(index, 1, group.0.to_vec())).collect();
            let write = WalWrite { entries, ..initial_write() };
            wal.append(group, write, send_result(&done));
        }
        for _ in &groups {
            durable.recv().unwrap().unwrap();
        }
        let entries = wal.read_entries(groups[7], 1..4, 1).unwrap();
        assert_eq!(
            entries.len(),
            1,
            "one entry must be returned even if it exceeds the size limit"
        );
        assert_eq!(entries[0].data, groups[7].0.to_vec());
        assert!(matches!(
            wal.read_entries(groups[7], 4..5, 1),
            Err(WalError::MissingEntry { index: 4, .. })
        ));
        wal.remove(groups[0], send_result(&done));
        durable.recv().unwrap().unwrap();
    }
    let disk = Arc::new(DirectoryDisk::open(dir.path()).unwrap());
    let (_log, recovered) = Wal::open(disk, WalOptions::default()).unwrap();
    let ids: Vec<_> = recovered.iter().map(RecoveredGroup::group).collect();
    assert_eq!(ids, groups[1..]);
    assert!(recovered.iter().all(|group| group.last_index == 3));
}

#[test]
fn full_disk_fails_all_writes_permanently() {
    let disk = SimDisk::new(8);
    let (wal, _) = Wal::open(Arc::new(disk.clone()), WalOptions::default()).unwrap();
    disk.fail_after(0, Fault::Full);
    let (done, durable) = channel();
    for group in 1..=20 {
        wal.append(group_id(group), initial_write(), send_result(&done));
    }
    for _ in 1..=20 {
        assert!(matches!(durable.recv().unwrap(), Err(WalError::Io { .. })));
    }
}

/// Run with `cargo test -p quorate-consensus --lib -- --ignored --nocapture
/// measure_throughput`. The WAL is created under `TMPDIR`.
#[test]
#[ignore = "a measurement"]
fn measure_throughput() {
    for (groups, in_flight, size) in
        [(1, 1, 1024), (1, 5, 1024), (100, 1, 1024), (1000, 1, 1024), (1, 5, 512 << 10)]
    {
        let dir = tempfile::tempdir().unwrap();
        let disk = Arc::new(DirectoryDisk::open(dir.path()).unwrap());
        let (wal, _) = Wal::open(disk, WalOptions::default()).unwrap();
        let (done, durable) = channel();
        let data = Bytes::from(vec![5; size]);
        let mut next = vec![1_u64; groups + 1];
        let send = |group: usize, next: &mut Vec<u64>| {
            let index = next[group];
            next[group] += 1;
            let write = WalWrite {
                recovery_state: (index == 1).then_some(RecoveryState::Normal),
                entries: vec![new_entry(index, 1, data.clone())],
                compact: index.is_multiple_of(1000).then(|| compaction(index - 1, 1)),
                ..WalWrite::default()
            };
            let done = done.clone();
            wal.append(
                group_id(group as u64),
                write,
                Box::new(move |result| done.send(result.map(|()| group)).unwrap()),
            );
        };
        (1..=groups).for_each(|group| (0..in_flight).for_each(|_| send(group, &mut next)));
        let start = std::time::Instant::now();
        let mut count = 0_u64;
        while start.elapsed().as_secs() < 3 {
            let group = durable.recv().unwrap().unwrap();
            count += 1;
            send(group, &mut next);
        }
        let seconds = start.elapsed().as_secs_f64();
        let syncs = wal.syncs();
        println!(
            "{groups} groups x {in_flight} in flight, {size} bytes: \
             {:.0} appends/s, {:.0} syncs/s, {:.1} appends/sync",
            count as f64 / seconds,
            syncs as f64 / seconds,
            count as f64 / syncs as f64
        );
    }
}
