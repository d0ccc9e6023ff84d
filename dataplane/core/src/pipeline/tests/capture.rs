//! Records the frames that a test's forwarder sends, and optionally saves them for an external
//! check.
//!
//! If `ATM_PCAP_DIR` is set, every frame is also written to `dataplane-core.pcapng` in that
//! directory, with the test's name as its comment. See docs/TESTING.md.

use std::fs::{self, File};
use std::ops::{Deref, DerefMut};
use std::path::Path;
use std::sync::{LazyLock, Mutex};
use std::thread;

use model::Instant;
use model::connections::ecmp::EcmpChange;
use model::connections::{ConnectionChange, ConnectionKey};
use model::ids::VirtualServiceId;
use pcap_file::DataLink;
use pcap_file::pcapng::PcapNgWriter;
use pcap_file::pcapng::blocks::enhanced_packet::{EnhancedPacketBlock, EnhancedPacketOption};
use pcap_file::pcapng::blocks::interface_description::InterfaceDescriptionBlock;
use pcap_file::pcapng::blocks::opt_common::CommonOption;

use crate::testing::Recorder;
use crate::{DatagramKey, FiveTuple, IfaceId, Sink};

/// A [`Recorder`] that also writes to the capture file.
#[derive(Debug, Default)]
pub(super) struct Capture {
    recorder: Recorder,
    /// Set by tests that send corrupted packets. These are forwarded unchanged, so they are kept
    /// out of the file.
    pub(super) damaged: bool,
    /// The time that [`Sink::last_use`] reports for every binding.
    pub(super) last_use: Option<Instant>,
}

impl Deref for Capture {
    type Target = Recorder;

    fn deref(&self) -> &Recorder {
        &self.recorder
    }
}

impl DerefMut for Capture {
    fn deref_mut(&mut self) -> &mut Recorder {
        &mut self.recorder
    }
}

impl Capture {
    fn write_down(&self, frame: &[u8]) {
        if let (Some(file), false) = (&*FILE, self.damaged) {
            let current = thread::current();
            let test = current.name().unwrap_or("a test without a name");
            let comment = CommonOption::Comment(test.into());
            let packet = EnhancedPacketBlock {
                original_len: frame.len().try_into().unwrap(),
                data: frame.into(),
                options: vec![EnhancedPacketOption::Common(comment)],
                ..EnhancedPacketBlock::default()
            };
            let mut file = file.lock().unwrap();
            file.write_pcapng_block(packet)
                .expect("the folder has room");
        }
    }
}

impl Sink for Capture {
    fn transmit(&mut self, iface: IfaceId, head: &[u8], body: &[u8]) {
        self.write_down(&[head, body].concat());
        self.recorder.transmit(iface, head, body);
    }

    /// Saves the packet as a frame with all-zero MAC addresses.
    fn deliver(&mut self, head: &[u8], body: &[u8]) {
        let ethertype: [u8; 2] = match head.first().map(|first| first >> 4) {
            Some(4) => [0x08, 0x00],
            _ => [0x86, 0xdd],
        };
        self.write_down(&[&[0; 12][..], &ethertype, head, body].concat());
        self.recorder.deliver(head, body);
    }

    fn last_use(&self, _: &FiveTuple) -> Option<Instant> {
        self.last_use
    }

    fn relay(&mut self, iface: IfaceId, head: &[u8], body: &[u8]) {
        self.recorder.relay(iface, head, body);
    }

    fn share(&mut self, key: ConnectionKey, change: EcmpChange, seen: u32) -> bool {
        self.recorder.share(key, change, seen)
    }

    fn find_datagram(&mut self, key: DatagramKey) -> bool {
        self.recorder.find_datagram(key)
    }

    fn watch(&mut self, service: VirtualServiceId, server: model::ids::ServerId) -> bool {
        self.recorder.watch(service, server)
    }

    fn mark_hashed(&mut self, service: VirtualServiceId) -> bool {
        self.recorder.mark_hashed(service)
    }

    fn commit_hash_table(&mut self, service: VirtualServiceId, version: u32) -> bool {
        self.recorder.commit_hash_table(service, version)
    }

    fn write(&mut self, change: ConnectionChange) -> bool {
        self.recorder.write(change)
    }
}

/// All tests in this process share one capture file.
static FILE: LazyLock<Option<Mutex<PcapNgWriter<File>>>> = LazyLock::new(|| {
    #[expect(
        clippy::disallowed_methods,
        reason = "where the tests write is said by who runs them"
    )]
    let folder = std::env::var("ATM_PCAP_DIR").ok()?;
    fs::create_dir_all(&folder).expect("ATM_PCAP_DIR can be made");
    let path = Path::new(&folder).join("dataplane-core.pcapng");
    let file = File::create(path).expect("ATM_PCAP_DIR can be written to");
    let mut file = PcapNgWriter::new(file).expect("the folder has room");
    let interface = InterfaceDescriptionBlock::new(DataLink::ETHERNET, 0);
    file.write_pcapng_block(interface)
        .expect("the folder has room");
    Some(Mutex::new(file))
});
