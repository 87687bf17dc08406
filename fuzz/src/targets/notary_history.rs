//! The index (`i`), a page (`p`) or a page of spent states (`s`) of a retired notary's final history.

use quorate_identity::{Party, SecureHash};
use quorate_ledger::notary_history::{HashedStateRef, Index, Page, SpentPage};
use quorate_ledger::{StateRef, TxId};

use crate::support::{input, key, name};

fn id(number: u8) -> TxId {
    TxId::new(SecureHash::sha256(&[number]))
}

pub(crate) fn run(bytes: &[u8]) -> Option<()> {
    match bytes {
        [b'i', rest @ ..] => {
            let index = Index::decode(rest).ok()?;
            assert_eq!(index.digest(), SecureHash::sha256(rest));
            assert!(index.pages_for(&id(0)).len() <= index.pages().len());
            Some(())
        }
        [b'p', rest @ ..] => Page::decode(rest).ok()?.signature(&id(0))?.verify(&id(0)).ok(),
        [b's', rest @ ..] => {
            let state = HashedStateRef::of(&StateRef::new(id(0), 0));
            SpentPage::decode(rest).ok()?.consumer(&state).map(drop)
        }
        _ => None,
    }
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let mut ids = [0, 1, 2].map(id);
    ids.sort();
    let mut index = Index::new(Party::new(name("Notary"), key(4).public().clone()));
    let page = index.push(&key(4).into(), &ids).unwrap();
    let spent = index.push_spent(&[(StateRef::new(id(0), 0), id(1))]);
    vec![input(b'i', &[index.encode()]), input(b'p', &[page]), input(b's', &[spent])]
}
