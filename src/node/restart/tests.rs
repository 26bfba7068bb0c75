//! The format of the file. The simulation and the system tests cover the rest.

use std::assert_matches;

use futures_util::FutureExt;
use rand::SeedableRng;
use rand::rngs::StdRng;

use super::file::{ReadError, Reader, Writer};
use super::fuzz::{CLUSTER, OneFile, summary};
use crate::link::Packet;
use crate::security::{Keyring, Secret};
use crate::types::{Moment, UptimeMs};

const MESSAGES: [&str; 3] = ["first", "second", "third"];

fn keyring(seeds: &[u64]) -> Keyring {
    let secret = |seed: &u64| Secret::generate(&mut StdRng::seed_from_u64(*seed)).to_text();
    Keyring::parse(&Vec::from_iter(seeds.iter().map(secret)).join("\n")).unwrap()
}

fn write(keyring: Option<&Keyring>) -> Vec<u8> {
    let disk = OneFile::default();
    let writing = async {
        let mut writer = Writer::create(&disk, keyring, [7; 32], &summary()).await?;
        for message in MESSAGES {
            let mut packet = Packet::new(UptimeMs(0));
            packet.push(&message);
            writer.append(&packet).await?;
        }
        writer.sync().await
    };
    writing.now_or_never().unwrap().unwrap();
    disk.0.into_inner()
}

/// Returns the messages before the first bad frame.
fn read(file: &[u8], keyring: Option<&Keyring>, cluster: &str) -> Result<Vec<String>, ReadError> {
    let disk = OneFile(file.to_vec().into());
    let reading = async {
        let (mut reader, _) = Reader::open(&disk, keyring, cluster).await?.unwrap();
        let mut messages = Vec::new();
        while let Ok(packet) = reader.next(Moment::EARLIEST).await {
            messages.extend(packet.decode().unwrap());
        }
        Ok(messages)
    };
    reading.now_or_never().unwrap()
}

#[test]
fn any_damage_ends_the_file_early_and_changes_nothing_before() {
    let file = write(None);
    assert_eq!(read(&file, None, CLUSTER).unwrap(), MESSAGES);

    for offset in 0..file.len() {
        let mut flipped = file.clone();
        flipped[offset] ^= 1;
        for damaged in [&flipped, &file[..offset]] {
            let messages = read(damaged, None, CLUSTER).unwrap_or_default();
            assert!(messages.len() < MESSAGES.len(), "at {offset}");
            assert_eq!(messages, MESSAGES[..messages.len()], "at {offset}");
        }
    }
}

#[test]
fn file_needs_its_cluster_its_secret_and_a_supported_format() {
    let error = |file: &[u8], keyring, cluster| read(file, keyring, cluster).unwrap_err();
    let [own, rotating, other] = [&[1][..], &[2, 1], &[2]].map(keyring);
    let mut file = write(Some(&own));
    assert_eq!(read(&file, Some(&rotating), CLUSTER).unwrap(), MESSAGES);

    assert_matches!(error(&file, Some(&other), CLUSTER), ReadError::Secret);
    assert_matches!(error(&file, None, CLUSTER), ReadError::Secret);
    assert_matches!(error(&write(None), Some(&own), CLUSTER), ReadError::Secret);
    assert_matches!(error(&file, Some(&own), "other"), ReadError::Cluster(_));

    file[b"shoal\0".len()] = 99;
    assert_matches!(error(&file, Some(&own), CLUSTER), ReadError::Format(99));
}
