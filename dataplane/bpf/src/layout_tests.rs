//! Compares the Rust types of the maps with the C types in the object's BTF.

use std::mem::offset_of;

use btfparse::{ErrorKind, Offset, Readable, TypeInformation, TypeVariant};
use dataplane_maps::{
    Binding, Clients, Egress, Flow, Key, Note, Noting, Path, PathKey, Report, Rule, Voter,
};

use crate::handshakes::Sample;
use crate::shared::Shared;

struct Section(Vec<u8>);

impl Readable for Section {
    fn read(&self, offset: u64, buffer: &mut [u8]) -> btfparse::Result<()> {
        let rest = self.0.get(usize::try_from(offset).unwrap()..);
        let bytes = rest.and_then(|rest| rest.get(..buffer.len()));
        buffer.copy_from_slice(bytes.ok_or(btfparse::Error::new(ErrorKind::EOF, "the end"))?);
        Ok(())
    }
}

/// Returns the size of a C struct, and the name and offset of each field.
fn layout(btf: &TypeInformation, name: &str) -> (usize, Vec<(String, Offset)>) {
    for found in btf.get().values() {
        if let TypeVariant::Struct(found) = found
            && found.name().as_deref() == Some(name)
        {
            let fields = found.member_list().iter();
            let fields = fields.map(|it| (it.name().unwrap(), it.offset()));
            return (*found.size(), fields.collect());
        }
    }
    panic!("no struct {name}");
}

#[test]
fn each_type_has_the_size_and_the_fields_of_its_twin() {
    let object = aya_obj::Object::parse(crate::OBJECT).unwrap();
    let btf = TypeInformation::new(&Section(object.btf.unwrap().to_bytes())).unwrap();
    let at = |offset: usize| Offset::ByteOffset(offset.try_into().unwrap());
    macro_rules! compare {
        ($($name:literal = $type:ty: $($field:ident)+;)+) => {$(
            let fields = vec![$((stringify!($field).to_owned(), at(offset_of!($type, $field)))),+];
            assert_eq!(layout(&btf, $name), (size_of::<$type>(), fields), $name);
        )+};
    }
    compare! {
        "key" = Key: addresses ports protocol is_ipv6 zero;
        "flow" = Flow: client client_port vip_port service server;
        "binding" = Binding: last_use seal flow source_port mode is_reply iface zero scope;
        "path_key" = PathKey: service server is_reply;
        "egress" = Egress: link mtu iface zero;
        "path" = Path: seal addresses egress counter port action right has_source has_replies;
        "clients" = Clients: prefix_len scope vip port protocol is_ipv6 address;
        "rule" = Rule: service target choice iface is_noted zero turns first_load loads unused;
        "voter" = Voter: key addresses egress;
        "noting" = Noting: ticket source_port len iface zero frame;
        "note" = Note: tag ticket stamp flow source_port is_ipv6 hop is_echo zero;
        "report" = Report: flow tcp len is_reply is_new at;
        "handshake" = Sample: address client port client_port state first_syn_at last_syn_at;
        "shared" = Shared: deadline dropped epoch lost paused_until roles bindings_epoch version
            rules_scope routes_scope wake_at fence_always round screens refused interfaces macs
            has_unreported unreported hops stamp key voters tickets last_ticket turns loads;
    }
    let fixed = offset_of!(Clients, address) - offset_of!(Clients, scope);
    assert_eq!(Clients::FIXED_BITS as usize, 8 * fixed);
}
