//! The fuzz target for a saved file; see [`crate::fuzzing`].

use std::future::ready;
use std::num::NonZeroU8;

use futures_util::FutureExt;
use parking_lot::Mutex;

use super::file::{Header, Reader, Summary, Writer};
use crate::link::Packet;
use crate::replication::views::{self, Input, Member, Settings};
use crate::replication::{Config, Control, Instance, format1};
use crate::replication_driver::{Format, Loaded, SavedRecord};
use crate::runtime::{Disk, DiskCall};
use crate::store::{Store, StoreConfig};
use crate::types::{Key, Moment, NewValue, NodeId, UnixMs, UptimeMs, Version};

pub(super) const CLUSTER: &str = "shoal";
const SLOTS: usize = 4;

/// A disk with one file, whose calls end at once.
#[derive(Default)]
pub(super) struct OneFile(pub(super) Mutex<Vec<u8>>);

/// Loads the input as a file. No mutation passes for a sealed frame, so it is also sealed, and
/// loaded as a packet.
pub(crate) fn file(bytes: &[u8]) {
    load(&OneFile(bytes.to_vec().into()));
    let packet = Packet::from_bytes(Moment::EARLIEST, bytes.to_vec().into());
    drop(packet.clone().decode::<Summary<format1::Header>>());
    for summary in packet
        .clone()
        .decode::<Summary<views::Header>>()
        .into_iter()
        .flatten()
    {
        summary.header.open(Instance(2), SLOTS);
    }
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
    entries.push(&<SavedRecord>::Entry(key, entry, 7));

    let file = save(&entries).0.into_inner();
    vec![file, first.to_bytes().into(), entries.to_bytes().into()]
}

/// Returns the summary of a node that has founded a cluster.
pub(super) fn summary() -> Summary<views::Header> {
    let me = Member {
        instance: Instance(1),
        id: NodeId::parse("n1").expect("node ID should be valid"),
        address: ([127, 0, 0, 1], 1).into(),
        zone: "zone".parse().expect("zone should be valid"),
        policy: <_>::default(),
    };
    let config = Config {
        slots: SLOTS,
        ..Config::new(me.instance, NonZeroU8::MIN)
    };
    let outputs = &mut Vec::new();
    let mut control = Control::new(Settings::new(config, me, 0), UptimeMs(0), outputs);
    control.step(UptimeMs(0), Input::Seeds(Some(Vec::new())), outputs);
    while control.view().is_none() {
        control.step(control.next_tick(), Input::Tick, outputs);
    }
    let (header, _) = control.save().expect("a founder should have a record");

    Summary {
        cluster: CLUSTER.into(),
        saved_at: UnixMs(1),
        slots: 1,
        store_bytes: 1,
        policy: String::new(),
        header,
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
        if let Header::Current(header) = header {
            header.open(Instance(2), SLOTS);
        }

        let store = Store::new(StoreConfig::for_resident(1 << 20, 1 << 18, 0));
        let mut loaded = Loaded::default();
        let now = UptimeMs(0);
        while let Ok(packet) = reader.next(now.into()).await {
            let first = (packet.clone(), Format::First);
            drop(loaded.add(&store, first, now.into(), now));
            let current = (packet, Format::Current);
            loaded.add(&store, current, now.into(), now).ok()?;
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
