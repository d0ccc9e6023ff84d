//! Reads and writes packet captures with the `pcap-file` crate. Both pcapng and classic pcap are
//! supported, the latter in either byte order and with microsecond or nanosecond timestamps. This
//! module adds frame numbers, size limits, and errors that locate the damage in a file.
//!
//! Memory use is bounded by that crate's 8 MB buffer and by the number of interfaces, even for a
//! malicious file.

use std::cell::Cell;
use std::error::Error;
use std::io::{self, Chain, Cursor, Read, Write};
use std::iter::successors;
use std::rc::Rc;
use std::time::Duration;

use pcap_file::pcap::{
    PcapHeader, PcapPacket, PcapReadError, PcapReader, PcapTsResolution, PcapWriteError, PcapWriter,
};
use pcap_file::pcapng::blocks::{ENHANCED_PACKET_BLOCK, PACKET_BLOCK, SIMPLE_PACKET_BLOCK};
use pcap_file::pcapng::{Block, PcapNgReadError, PcapNgReader};
use pcap_file::{DataLink, Endianness};

/// The maximum frame length in bytes, equal to MAXIMUM_SNAPLEN in libpcap and Wireshark.
const FRAME_BYTES_MAX: u32 = 262_144;
/// The maximum timestamp in nanoseconds, chosen so that the sum of two timestamps fits in 64 bits.
const TIME_MAX: u64 = u64::MAX / 2;
/// The maximum number of interfaces in a pcapng section. A merged capture has one interface per
/// input file.
const INTERFACES_MAX: usize = 4096;
/// The lengths of the file header and of each record header in classic pcap (draft-ietf-opsawg-pcap
/// §4, §5).
const FILE_HEADER: u64 = 24;
const RECORD_HEADER: u64 = 16;

/// An error from reading a capture. `packet` starts at 1. `offset` is the position of the record or
/// block in the file, in bytes.
#[derive(Debug, thiserror::Error)]
pub enum CaptureError {
    #[error("not a capture: it begins with neither the magic number of pcap nor that of pcapng")]
    NotACapture,
    /// The link type is not Ethernet.
    #[error(
        "packet {packet} at offset {offset}: link type {link_type}{}, only Ethernet (1) can be explained: capture on one Ethernet interface, not on `any`",
        link_type_name(*.link_type)
    )]
    LinkType {
        packet: u64,
        offset: u64,
        link_type: u32,
    },
    /// The file ends within a header, record or block.
    #[error("packet {packet} at offset {offset}: the file ends in the middle of it")]
    Truncated { packet: u64, offset: u64 },
    /// A record or block is inconsistent.
    #[error("packet {packet} at offset {offset}: {what}: the file is damaged here or before")]
    Damaged {
        /// The number of the damaged packet, or of the next packet if the damage lies between
        /// packets.
        packet: u64,
        offset: u64,
        what: String,
    },
    #[error("packet {packet} at offset {offset}: {source}")]
    Io {
        packet: u64,
        offset: u64,
        source: io::Error,
    },
}

fn link_type_name(link_type: u32) -> &'static str {
    match link_type {
        0 => " (BSD loopback)",
        101 => " (raw IP)",
        105 | 127 => " (IEEE 802.11)",
        113 | 276 => " (Linux cooked)",
        _ => "",
    }
}

/// The metadata of a captured frame. Its bytes are in the caller's buffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Captured {
    /// The frame's number, starting at 1 as in Wireshark.
    pub index: u64,
    /// Nanoseconds since 1970, at most 2^63.
    pub time: u64,
    /// The frame's original length in bytes. The capture may have kept fewer.
    pub length: u32,
}

/// The resolution of a capture's timestamps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Resolution {
    /// Microseconds, or coarser.
    #[default]
    Micros,
    /// Anything finer than microseconds.
    Nanos,
}

/// A reader for a pcap or pcapng file.
#[derive(Debug)]
pub struct Capture<R: Read> {
    file: File<Input<R>>,
    resolution: Resolution,
    position: Position,
    /// The time of the previous frame, which is reused for frames without a timestamp.
    time: u64,
}

#[derive(Debug)]
enum File<R: Read> {
    Classic(PcapReader<R>),
    Next(PcapNgReader<R>),
}

/// The input, with the magic number that was already read put back in front.
#[derive(Debug)]
struct Input<R> {
    bytes: Chain<Cursor<[u8; 4]>, R>,
    ended: Rc<Cell<bool>>,
}

impl<R: Read> Read for Input<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.bytes.read(buffer)?;
        self.ended.set(length == 0);
        Ok(length)
    }
}

/// The position of the next frame, for error messages.
#[derive(Debug)]
struct Position {
    packet: u64,
    offset: u64,
    /// Whether the input has reached end of file. This distinguishes a truncated file from a record
    /// too long for the buffer of `pcap-file`, which reports the same error for both.
    ended: Rc<Cell<bool>>,
}

impl<R: Read> Capture<R> {
    /// Detects the format and reads the file header.
    pub fn new(mut reader: R) -> Result<Self, CaptureError> {
        let mut position = Position {
            packet: 1,
            offset: 0,
            ended: Rc::default(),
        };
        let mut magic = [0; 4];
        reader.read_exact(&mut magic).map_err(|error| {
            if error.kind() == io::ErrorKind::UnexpectedEof {
                CaptureError::NotACapture
            } else {
                position.io(error)
            }
        })?;
        let input = Input {
            bytes: Cursor::new(magic).chain(reader),
            ended: Rc::clone(&position.ended),
        };
        let mut resolution = Resolution::default();
        let file = match magic {
            [0xd4, 0xc3, 0xb2, 0xa1]
            | [0xa1, 0xb2, 0xc3, 0xd4]
            | [0x4d, 0x3c, 0xb2, 0xa1]
            | [0xa1, 0xb2, 0x3c, 0x4d] => {
                let reader = PcapReader::new(input).map_err(|error| position.classic(error))?;
                let header = reader.header();
                let (major, minor) = (header.version_major, header.version_minor);
                // Format versions before 2.4 swapped a record's captured length and original
                // length.
                if (major, minor) != (2, 4) {
                    let what = format!("version {major}.{minor} of the format is not known");
                    return Err(position.damaged(what));
                }
                // Mask off the upper 16 bits of the link type. They may indicate a trailing frame
                // checksum, which the core ignores anyway.
                position.ethernet(u32::from(header.datalink) & 0xffff)?;
                if header.ts_resolution == PcapTsResolution::NanoSecond {
                    resolution = Resolution::Nanos;
                }
                position.offset = FILE_HEADER;
                File::Classic(reader)
            }
            [0x0a, 0x0d, 0x0d, 0x0a] => {
                File::Next(PcapNgReader::new(input).map_err(|error| position.next(error))?)
            }
            _ => return Err(CaptureError::NotACapture),
        };
        Ok(Self {
            file,
            resolution,
            position,
            time: 0,
        })
    }

    /// Returns the finest timestamp resolution among the frames read so far.
    pub const fn resolution(&self) -> Resolution {
        self.resolution
    }

    /// Reads the next frame of at most 256 KiB into `bytes`. Returns `None` at the end. Do not call
    /// this again after an error.
    pub fn next(&mut self, bytes: &mut Vec<u8>) -> Result<Option<Captured>, CaptureError> {
        bytes.clear();
        let position = &mut self.position;
        let found = match &mut self.file {
            File::Classic(reader) => record(reader, position, bytes)?,
            File::Next(reader) => packet(reader, position, bytes)?,
        };
        let Some((time, length, resolution)) = found else {
            return Ok(None);
        };
        if resolution == Resolution::Nanos {
            self.resolution = resolution;
        }
        let latest = |time: Duration| u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
        self.time = time.map_or(self.time, latest).min(TIME_MAX);
        let index = position.packet;
        position.packet += 1;
        Ok(Some(Captured {
            index,
            time: self.time,
            // Some capture tools pad frames, and then report an original length shorter than the
            // captured data.
            length: length.max(u32::try_from(bytes.len()).unwrap_or(u32::MAX)),
        }))
    }
}

/// A frame's timestamp if it has one, its original length, and the timestamp's resolution.
type RawFrame = Option<(Option<Duration>, u32, Resolution)>;

/// Reads the next record of a classic pcap file.
fn record<R: Read>(
    reader: &mut PcapReader<R>,
    position: &mut Position,
    bytes: &mut Vec<u8>,
) -> Result<RawFrame, CaptureError> {
    let (unit, resolution) = match reader.header().ts_resolution {
        PcapTsResolution::MicroSecond => (1000, Resolution::Micros),
        PcapTsResolution::NanoSecond => (1, Resolution::Nanos),
    };
    let Some(record) = reader.next_raw_packet() else {
        return Ok(None);
    };
    // Read raw records, because `pcap-file` otherwise rejects records that exceed the snap length
    // or the original length. Real captures contain such records.
    let record = record.map_err(|error| position.classic(error))?;
    position.take(&record.data, bytes)?;
    position.offset += RECORD_HEADER + u64::from(record.incl_len);
    let fraction = Duration::from_nanos(u64::from(record.ts_frac) * unit);
    let time = Duration::from_secs(record.ts_sec.into()) + fraction;
    Ok(Some((Some(time), record.orig_len, resolution)))
}

/// Reads the next packet of a pcapng file, and skips other blocks.
fn packet<R: Read>(
    reader: &mut PcapNgReader<R>,
    position: &mut Position,
    bytes: &mut Vec<u8>,
) -> Result<RawFrame, CaptureError> {
    loop {
        position.offset = reader.bytes_parsed();
        let Some(block) = reader.next_raw_block() else {
            return Ok(None);
        };
        let (block, state) = block.map_err(|error| position.next(error))?;
        if state.interfaces().len() > INTERFACES_MAX {
            return Err(position.damaged(format!("more than {INTERFACES_MAX} interfaces")));
        }
        if ![PACKET_BLOCK, SIMPLE_PACKET_BLOCK, ENHANCED_PACKET_BLOCK].contains(&block.type_) {
            continue;
        }
        let block = block.try_into_block(state);
        let block = block.map_err(|error| position.because(&error))?;
        let (interface, time, length, data) = if let Block::EnhancedPacket(it) = block {
            (
                it.interface_id,
                Some(it.timestamp),
                it.original_len,
                it.data,
            )
        } else if let Block::Packet(it) = block {
            let interface = it.interface_id.into();
            (interface, Some(it.timestamp), it.original_len, it.data)
        } else if let Block::SimplePacket(it) = block {
            (0, None, it.original_len, it.data)
        } else {
            continue;
        };
        let interface = usize::try_from(interface)
            .ok()
            .and_then(|at| state.interfaces().get(at));
        let interface =
            interface.ok_or_else(|| position.damaged("no such interface".to_owned()))?;
        position.ethernet(interface.linktype.into())?;
        position.take(&data, bytes)?;
        let resolution = match interface.ts_resolution().to_u8() {
            0..=6 => Resolution::Micros,
            _ => Resolution::Nanos,
        };
        return Ok(Some((time, length, resolution)));
    }
}

impl Position {
    /// Copies a frame into `bytes`, unless it is too long.
    fn take(&self, data: &[u8], bytes: &mut Vec<u8>) -> Result<(), CaptureError> {
        if data.len() > FRAME_BYTES_MAX as usize {
            let what = format!("{} bytes, at most {FRAME_BYTES_MAX} can be", data.len());
            return Err(self.damaged(what));
        }
        bytes.extend(data);
        Ok(())
    }

    /// Fails unless the link type is Ethernet.
    fn ethernet(&self, link_type: u32) -> Result<(), CaptureError> {
        let &Self { packet, offset, .. } = self;
        if DataLink::from(link_type) == DataLink::ETHERNET {
            return Ok(());
        }
        Err(CaptureError::LinkType {
            packet,
            offset,
            link_type,
        })
    }

    fn classic(&self, error: PcapReadError) -> CaptureError {
        match error {
            PcapReadError::Io(source) => self.io(source),
            PcapReadError::Validation(error) => self.because(&error),
        }
    }

    fn next(&self, error: PcapNgReadError) -> CaptureError {
        if let PcapNgReadError::Io(source) = error {
            self.io(source)
        } else {
            self.because(&error)
        }
    }

    fn io(&self, source: io::Error) -> CaptureError {
        let &Self { packet, offset, .. } = self;
        if source.kind() == io::ErrorKind::UnexpectedEof {
            if !self.ended.get() {
                return self.damaged("longer than anything in a capture".to_owned());
            }
            return CaptureError::Truncated { packet, offset };
        }
        CaptureError::Io {
            packet,
            offset,
            source,
        }
    }

    fn because(&self, error: &(dyn Error + 'static)) -> CaptureError {
        let causes = successors(Some(error), |error| (*error).source());
        let causes: Vec<String> = causes.map(ToString::to_string).collect();
        self.damaged(causes.join(": "))
    }

    fn damaged(&self, what: String) -> CaptureError {
        let &Self { packet, offset, .. } = self;
        CaptureError::Damaged {
            packet,
            offset,
            what,
        }
    }
}

/// Writes a capture as classic little-endian pcap, which every tool can read.
#[derive(Debug)]
pub struct CaptureWriter<W: Write>(PcapWriter<W>);

impl<W: Write> CaptureWriter<W> {
    /// Writes the file header. `output` should be buffered, because it gets many small writes.
    pub fn new(output: W, resolution: Resolution) -> io::Result<Self> {
        let header = PcapHeader {
            snaplen: FRAME_BYTES_MAX,
            endianness: Endianness::Little,
            ts_resolution: match resolution {
                Resolution::Micros => PcapTsResolution::MicroSecond,
                Resolution::Nanos => PcapTsResolution::NanoSecond,
            },
            ..PcapHeader::default()
        };
        PcapWriter::with_header(output, header)
            .map(Self)
            .map_err(to_io)
    }

    /// Writes a frame. `time` is in nanoseconds since 1970, and is capped at the year 2106.
    pub fn frame(&mut self, time: u64, bytes: &[u8]) -> io::Result<()> {
        let length = u32::try_from(bytes.len()).map_err(io::Error::other)?;
        let latest = Duration::from_secs(u32::MAX.into());
        let time = Duration::from_nanos(time).min(latest);
        let packet = PcapPacket::new(time, length, bytes).map_err(io::Error::other)?;
        self.0.write_packet(&packet).map(drop).map_err(to_io)
    }

    pub fn flush(&mut self) -> io::Result<()> {
        self.0.flush().map_err(to_io)
    }
}

fn to_io(error: PcapWriteError) -> io::Error {
    match error {
        PcapWriteError::Io(error) | PcapWriteError::FieldWriteFailed(_, error) => error,
        PcapWriteError::Validation(error) => io::Error::other(error),
    }
}

#[cfg(test)]
mod tests {
    use pcap_file::pcapng::PcapNgWriter;
    use pcap_file::pcapng::blocks::enhanced_packet::EnhancedPacketBlock;
    use pcap_file::pcapng::blocks::interface_description::{
        InterfaceDescriptionBlock, InterfaceDescriptionOption, InterfaceTsResolution,
    };
    use pcap_file::pcapng::blocks::section_header::SectionHeaderBlock;
    use pcap_file::pcapng::blocks::simple_packet::SimplePacketBlock;

    use super::*;

    type Frames = Vec<(u64, u32, Vec<u8>)>;

    /// Reads the time, length and bytes of each frame, up to the end or the first error.
    fn read(file: &[u8]) -> (Frames, Resolution, Option<CaptureError>) {
        let (mut frames, mut bytes) = (Vec::new(), Vec::new());
        let mut capture = match Capture::new(file) {
            Ok(capture) => capture,
            Err(error) => return (frames, Resolution::default(), Some(error)),
        };
        loop {
            match capture.next(&mut bytes) {
                Ok(Some(it)) => {
                    assert_eq!(it.index, frames.len() as u64 + 1);
                    frames.push((it.time, it.length, bytes.clone()));
                }
                Ok(None) => return (frames, capture.resolution(), None),
                Err(error) => return (frames, capture.resolution(), Some(error)),
            }
        }
    }

    /// Builds a classic pcap file in the byte order of `number`. Its records exceed its snap
    /// length.
    fn classic(magic: u32, number: fn(u32) -> [u8; 4], records: &[[u32; 4]]) -> Vec<u8> {
        let version = if number(1) == [1, 0, 0, 0] {
            0x0004_0002
        } else {
            0x0002_0004
        };
        let mut file = [magic, version, 0, 0, 1, 1].map(number).concat();
        for record in records {
            file.extend(record.map(number).concat());
            file.extend(vec![7; record[2] as usize]);
        }
        file
    }

    #[test]
    fn classic_files_are_read_in_both_byte_orders_and_resolutions() {
        let records = [[5, 7, 3, 3], [6, 0, 1, 1500], [6, 0, 2, 1]];
        for (magic, unit, finest) in [
            (0xa1b2_c3d4, 1000, Resolution::Micros),
            (0xa1b2_3c4d, 1, Resolution::Nanos),
        ] {
            for number in [u32::to_le_bytes, u32::to_be_bytes] {
                let (frames, resolution, error) = read(&classic(magic, number, &records));
                assert!(error.is_none(), "{error:?}");
                assert_eq!(resolution, finest);
                let expected = [
                    (5_000_000_000 + 7 * unit, 3, vec![7; 3]),
                    (6_000_000_000, 1500, vec![7]),
                    (6_000_000_000, 2, vec![7; 2]),
                ];
                assert_eq!(frames, expected);
            }
        }
    }

    #[test]
    fn errors_say_which_packet_and_where() {
        let good = classic(0xa1b2_c3d4, u32::to_le_bytes, &[[0, 0, 4, 4]; 2]);
        let position = "packet 2 at offset 44: ";
        for cut in 1..20 {
            let error = read(&good[..good.len() - cut]).2.unwrap().to_string();
            let expected = format!("{position}the file ends in the middle of it");
            assert_eq!(error, expected, "{cut}");
        }
        let long = [[0, 0, 4, 4], [0, 0, FRAME_BYTES_MAX + 1, 4]];
        let long = classic(0xa1b2_c3d4, u32::to_le_bytes, &long);
        assert_eq!(
            read(&long).2.unwrap().to_string(),
            format!(
                "{position}262145 bytes, at most 262144 can be: the file is damaged here or before"
            )
        );
        let mut longer = classic(0xa1b2_c3d4, u32::to_le_bytes, &[[0, 0, 4, 4]]);
        longer.resize(9_000_000, 0xff);
        assert_eq!(
            read(&longer).2.unwrap().to_string(),
            format!(
                "{position}longer than anything in a capture: the file is damaged here or before"
            )
        );
        let with = |at: usize, byte| {
            let mut file = good.clone();
            file[at] = byte;
            read(&file).2.unwrap().to_string()
        };
        assert_eq!(
            with(20, 113),
            "packet 1 at offset 0: link type 113 (Linux cooked), only Ethernet (1) can be explained: capture on one Ethernet interface, not on `any`"
        );
        assert!(with(6, 3).contains("version 2.3 "), "{}", with(6, 3));
        for file in [&b""[..], b"\xd4\xc3", b"hello, world, this is text"] {
            let error = read(file).2.unwrap();
            assert!(matches!(error, CaptureError::NotACapture), "{error}");
        }
    }

    fn section(endianness: Endianness) -> PcapNgWriter<Vec<u8>> {
        let section = SectionHeaderBlock {
            endianness,
            ..SectionHeaderBlock::default()
        };
        PcapNgWriter::with_section_header(Vec::new(), section).unwrap()
    }

    fn interface(
        link: DataLink,
        options: Vec<InterfaceDescriptionOption<'static>>,
    ) -> InterfaceDescriptionBlock<'static> {
        let mut interface = InterfaceDescriptionBlock::new(link, 0);
        interface.options = options;
        interface
    }

    fn packet(interface_id: u32, nanos: u64) -> EnhancedPacketBlock<'static> {
        EnhancedPacketBlock {
            interface_id,
            timestamp: Duration::from_nanos(nanos),
            original_len: 60,
            data: b"hello".into(),
            options: Vec::new(),
        }
    }

    #[test]
    fn pcapng_files_are_read_section_by_section() {
        let mut file = Vec::new();
        for order in [Endianness::Little, Endianness::Big] {
            let mut section = section(order);
            let binary = InterfaceTsResolution::new(true, 10).unwrap();
            for options in [
                vec![],
                vec![InterfaceDescriptionOption::IfTsResol(
                    InterfaceTsResolution::NANO,
                )],
                vec![
                    InterfaceDescriptionOption::IfTsResol(binary),
                    InterfaceDescriptionOption::IfTsOffset(1),
                ],
            ] {
                let interface = interface(DataLink::ETHERNET, options);
                section.write_pcapng_block(interface).unwrap();
            }
            for interface in 0..3 {
                let packet = packet(interface, 1_500_000_001);
                section.write_pcapng_block(packet).unwrap();
            }
            let simple = SimplePacketBlock {
                original_len: 3,
                data: b"abc".into(),
            };
            section.write_pcapng_block(simple).unwrap();
            file.extend(section.into_inner());
        }
        let (frames, resolution, error) = read(&file);
        assert!(error.is_none(), "{error:?}");
        assert_eq!(resolution, Resolution::Nanos);
        let times = [1_500_000_000, 1_500_000_001, 1_500_000_000, 1_500_000_000];
        let mut expected = times.map(|time| (time, 60, b"hello".to_vec()));
        expected[3] = (times[3], 3, b"abc".to_vec());
        assert_eq!(frames, [expected.clone(), expected].concat());
    }

    #[test]
    fn what_is_wrong_in_a_pcapng_file_is_named_with_its_place() {
        let mut section = section(Endianness::Little);
        let wifi = interface(DataLink::from(127), Vec::new());
        section.write_pcapng_block(wifi).unwrap();
        let begin = section.get_ref().len();
        section.write_pcapng_block(packet(0, 0)).unwrap();
        let good = section.into_inner();
        let position = format!("packet 1 at offset {begin}: ");
        let read_error = |file: &[u8]| read(file).2.map(|error| error.to_string());
        assert_eq!(
            read_error(&good[..begin]),
            None,
            "an interface without packets does no harm"
        );
        let message = read_error(&good).unwrap();
        assert!(
            message.starts_with(&format!("{position}link type 127 (IEEE 802.11)")),
            "{message}"
        );
        for cut in begin + 1..good.len() {
            let message = read_error(&good[..cut]).unwrap();
            assert_eq!(
                message,
                format!("{position}the file ends in the middle of it")
            );
        }
        // The cases are an unknown interface, an impossible block length, too much data, and two
        // block lengths that differ.
        for (at, byte) in [(8, 1), (4, 37), (20, 200), (good.len() - begin - 4, 44)] {
            let mut bad = good.clone();
            bad[begin + at] = byte;
            // Pad the file, so that the error is not reported as truncation.
            bad.resize(bad.len() + 64, 0);
            let message = read_error(&bad).unwrap();
            let is_damaged = message.ends_with(": the file is damaged here or before");
            assert!(message.starts_with(&position) && is_damaged, "{message}");
        }
    }

    #[test]
    fn what_is_written_is_read() {
        let time = 1_700_000_000_123_456_789;
        for (resolution, unit) in [(Resolution::Micros, 1000), (Resolution::Nanos, 1)] {
            let mut file = Vec::new();
            let mut writer = CaptureWriter::new(&mut file, resolution).unwrap();
            writer.frame(time, b"frame").unwrap();
            writer.frame(u64::MAX, b"later").unwrap();
            writer.flush().unwrap();
            let (frames, read, error) = read(&file);
            assert!(error.is_none(), "{error:?}");
            assert_eq!(frames[0], (time / unit * unit, 5, b"frame".to_vec()));
            assert_eq!((frames.len(), read), (2, resolution));
        }
    }
}
