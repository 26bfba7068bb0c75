//! The fuzz target for a saved file; see [`crate::fuzzing`].

use std::future::ready;
use std::num::NonZeroU8;

use futures_util::FutureExt;
use parking_lot::Mutex;

use super::file::{Reader, Summary, Writer};
use crate::link::Packet;
use crate::replication::restart::{Header, Restore};
use crate::replication::{Config, Instance};
use crate::replication_driver::{Loaded, SavedRecord};
use crate::runtime::{Disk, DiskCall};
use crate::store::{Store, StoreConfig};
use crate::types::{Key, Moment, NewValue, NodeId, UnixMs, UptimeMs, Version};

pub(super) const CLUSTER: &str = "shoal";

/// A disk with one file, whose calls end at once.
#[derive(Default)]
pub(super) struct OneFile(pub(super) Mutex<Vec<u8>>);

/// Loads the input as a file. No mutation passes for a sealed frame, so it is also sealed, and
/// loaded as a packet.
pub(crate) fn file(bytes: &[u8]) {
    load(&OneFile(bytes.to_vec().into()));
    let packet = Packet::from_bytes(Moment::EARLIEST, bytes.to_vec().into());
    drop(packet.clone().decode::<Summary>());
    load(&save(&packet));
}

/// Valid inputs that seed the fuzzer.
pub(crate) fn corpus() -> Vec<Vec<u8>> {
    let mut first = Packet::new(UptimeMs(0));
    first.push(&summary());

    let mut entries = Packet::new(UptimeMs(0));
    let key = Key::parse("key").expect("key should be valid");
    let value = NewValue::string("value".into(), Some(std::time::Duration::from_secs(1)));
    let entry = value.into_entry(Version::new(1, 1), UptimeMs(0));
    entries.push(&SavedRecord::Entry(key, entry, 7));

    let file = save(&entries).0.into_inner();
    vec![file, first.to_bytes().into(), entries.to_bytes().into()]
}

pub(super) fn summary() -> Summary {
    let node = NodeId::parse("n1").expect("node ID should be valid");
    Summary {
        cluster: CLUSTER.into(),
        saved_at: UnixMs(1),
        slots: 1,
        store_bytes: 1,
        policy: String::new(),
        header: Header {
            roster: [(node.clone(), 1)].into(),
            node,
            quorum: 2,
            rows: vec![None],
        },
    }
}

fn save(packet: &Packet) -> OneFile {
    let disk = OneFile::default();
    let writing = async {
        let mut writer = Writer::create(&disk, None, [0; 32], &summary()).await?;
        writer.append(packet).await
    };
    assert!(matches!(writing.now_or_never(), Some(Ok(()))));
    disk
}

fn load(disk: &OneFile) {
    let loading = async {
        let (mut reader, Summary { header, .. }) =
            Reader::open(disk, None, CLUSTER).await.ok()??;
        let config = Config::new(Instance(1), NonZeroU8::MIN);
        Restore::new(config, header.node.clone(), header).missing();

        let store = Store::new(StoreConfig::for_resident(1 << 20, 1 << 18, 0));
        let mut loaded = Loaded::default();
        let now = UptimeMs(0);
        while let Ok(packet) = reader.next(now.into()).await {
            loaded.add(&store, packet, now.into(), now).ok()?;
        }
        Some(())
    };
    loading.now_or_never();
}

impl Disk for OneFile {
    fn read(&self, _: &str, offset: u64, bytes: usize) -> DiskCall<Vec<u8>> {
        let file = self.0.lock();
        let rest = file.iter().skip(offset as usize);
        Box::pin(ready(Ok(rest.take(bytes).copied().collect())))
    }

    fn append(&self, _: &str, bytes: Vec<u8>) -> DiskCall<()> {
        self.0.lock().extend(bytes);
        Box::pin(ready(Ok(())))
    }

    fn sync(&self, _: &str) -> DiskCall<()> {
        Box::pin(ready(Ok(())))
    }

    fn remove(&self, _: &str) -> DiskCall<()> {
        self.0.lock().clear();
        Box::pin(ready(Ok(())))
    }

    fn rename(&self, file: &str, _: &str) -> DiskCall<()> {
        self.remove(file)
    }

    fn list(&self) -> DiskCall<Vec<String>> {
        Box::pin(ready(Ok(Vec::new())))
    }
}
