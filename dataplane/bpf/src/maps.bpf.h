// The maps of atm.bpf.c, and the layouts of their keys and values.

#define TX_MARK 0x54
#define DONT_FRAGMENT 0x4000
#define OUTER_TTL 64
#define SEGMENT_MIN 48
#define NEIGHBOUR_ADVERTISEMENT 136
// These constants must match those in dataplane/src/port/vlan.rs.
#define VLAN_ID_MASK 0x0fff
#define OTHER_VLAN_LEN 12
// After the fast path loses a packet, it leaves all forwarding to user space for this long (10 s).
#define PAUSE_NS 10000000000ull
// The maximum number of interfaces with a bypass. The list is searched for each frame.
#define BYPASS_INTERFACES 256
// The frames to one port of a VIP that may wait for user space: three quarters of its ring. A SYN
// counts several times, because it causes more work.
#define BACKLOG_MAX 3072
#define SYN_WEIGHT 3
#define BACKLOGS 4096
// The number of slots in a Maglev table, and of bits in `atm_vetoes`. Both must match
// dataplane/core.
#define SLOTS 65537
#define VETOES (1 << 22)
// The words that a service has in `atm_slots`, and the clients that a sticky one caches there.
#define SLOT_WORDS ((SLOTS + 3) / 4)
#define CLIENTS (1 << 14)

// `SharedField` in shared.rs must match this layout.
struct shared {
	__u64 deadline, dropped, epoch, generation, lost, paused_until;
	// All roles that occur in `atm_roles`, and ROLES_VALID. It is 0 while that map changes.
	__u64 roles;
	// The version of the hashing maps, or 0 while they are withdrawn.
	__u64 homes_version;
	// Wake user space when `atm_reports` holds this many bytes. 0 means no wake-up.
	__u64 wake_at;
	__u64 interfaces[256];
	// Whether some value in `atm_fenced` has the bit FENCE_ALWAYS.
	__u64 fence_always;
	// One bit for each service in the hashing maps, set if a segment did not fit into
	// `atm_reports`.
	__u64 unreported;
	// Advanced by user space, which has read all frames from before the previous round.
	__u64 round;
	// Whether the host's firewall judges first packets, and how many it has not admitted.
	__u64 screens, refused;
};

// An IPv4 address occupies the first 32-bit word of its array. The other three words are zero.
struct addresses {
	__u32 source[4], destination[4];
};

// The layouts of `key` and `flow_entry` must match dataplane/core/src/offload/fast_path.rs.
struct key {
	struct addresses addresses;
	__u32 ports;
	__u8 protocol, is_ipv6, zero[2];
} __attribute__((aligned(8)));

enum action { DIRECT, NAT, TUNNEL4, TUNNEL6 };

struct flow_entry {
	__u64 last_use, seal;
	__u32 epoch, generation, counter;
	__u16 mtu;
	__u8 iface_in, iface_out;
	__u16 link_in[3], link_out[6];
	__u8 action, zero;
	// The translated addresses and ports, or the tunnel's endpoints.
	struct addresses addresses;
	__u32 ports;
};

union transport {
	__u32 ports;
	struct tcphdr tcp;
	struct udphdr udp;
};

struct headers {
	__u16 padding, link[6], type;
	union {
		struct {
			struct iphdr ip;
			union transport transport;
		} v4;
		struct {
			struct ipv6hdr ip;
			union transport transport;
		} v6;
	};
} __attribute__((aligned(8)));

// A value of `atm_services`. The layout must match `encode_service` in dataplane/core.
enum rule { BY_ADDRESS_AND_PORT, BY_ADDRESS, BY_CLIENT };
struct service {
	__u8 table, rule, host_bits, zero;
} __attribute__((aligned(4)));

// A key of `atm_sources`.
struct network {
	__u32 prefix_len, is_ipv6, address[4];
};

// A segment that was sent to its hashed server. The layout must match `Report` in dataplane/core.
struct report {
	__u32 client[4];
	struct tcphdr tcp;
	// The segment's length including its header, and the index of its template in
	// `atm_templates`.
	__u16 len, template;
};

// Per-CPU scratch space for the current packet.
struct work {
	struct key key;
	struct flow_entry entry;
	struct headers in, out;
	// The length of the frame that the socket filter claimed for the fast path, or 0 once the tc
	// program has sent it.
	__u32 taken;
	// The length of the frame that the socket filter has left to the firewall, or 0. Its clone
	// `is_admitted`.
	__u32 screened, is_admitted;
	// Set if the kernel takes the frame's destination MAC address for this interface's.
	__u32 is_to_host;
	__u32 interface_in, interface_out, ip_len;
	// Lookup keys for `atm_roles` and `atm_bypassed`. IPv4 addresses are stored in IPv4-mapped
	// form.
	__u32 address[4], iface;
	// The length of the largest IP packet in the frame, after segmentation.
	__u32 packet_len;
	// The number of IP packets in the frame after segmentation, and their total length.
	__u32 packets, bytes;
	// Set for a SYN, FIN or RST, which no flow entry covers.
	__u32 changes_state, is_syn;
	// The keys of the hashing maps.
	__u32 index;
	struct service homes;
	struct network client;
	struct key service;
	__u64 now, homes_version, barrier;
};

// The bits of a value in `atm_roles`. They must match those in bypass.rs.
enum role { BALANCED = 1, FLOATING = 2, BEHIND_NAT = 4, ROLES_VALID = 8 };

// A value of `atm_counters`. The order must match `Kernel::forwarded`.
struct forwarded {
	__u64 frames, packets, bytes;
};

// The numbers of frames that have bypassed user space on one interface.
struct bypassed {
	__u64 host, other_vlan, shed;
};

// A value of `atm_floating`. The order must match `Kernel::floating_traffic`.
struct floating {
	struct volume {
		__u64 packets, bytes;
	} in, out;
	__u64 syns;
};

// A sampled TCP handshake with a floating address. The layout must match `Kernel::take_handshakes`.
#define HANDSHAKES 32
enum { UNUSED, REQUESTED, ACKNOWLEDGED, SERVED };
struct handshake {
	__u32 address[4], client[4];
	__u16 port, client_port;
	__u32 state;
	__u64 first_syn_at, last_syn_at;
};
// A client's next SYN replaces its unanswered one after this long. TCP retransmits after 1 s.
#define HANDSHAKE_NS 900000000ull

// The frames that went to user space in a round, and in the one before.
struct backlog {
	__u32 round, current, previous;
};

// The source of a packet. IPv4 addresses are stored in IPv4-mapped form. Non-first fragments use
// the protocol IPPROTO_FRAGMENT. The layout must match `FenceKey` in fence.rs.
struct source {
	__u32 prefix_len, address[4];
	__u8 protocol, port[2], zero;
};

SEC("maps") struct map atm_shared = { BPF_MAP_TYPE_ARRAY, 4, sizeof(struct shared), 1, BPF_F_MMAPABLE };
SEC("maps") struct map atm_work = { BPF_MAP_TYPE_PERCPU_ARRAY, 4, sizeof(struct work), 1, 0 };
// The fence builds its key in this map rather than on the stack. Without CAP_PERFMON, the verifier
// of Linux 6.1 rejects a partial write to a stack slot that holds a constant.
SEC("maps") struct map atm_source = { BPF_MAP_TYPE_PERCPU_ARRAY, 4, sizeof(struct source), 1, 0 };
SEC("maps") struct map atm_counters = { BPF_MAP_TYPE_PERCPU_ARRAY, 4, sizeof(struct forwarded), 1, 0 };
// One offset per counter. The flow entries that share a counter use the global generation plus this
// offset.
SEC("maps") struct map atm_offsets = { BPF_MAP_TYPE_ARRAY, 4, 4, 1, 0 };
// The addresses whose packets user space acts on. Valid only while `roles` is set.
SEC("maps") struct map atm_roles = { BPF_MAP_TYPE_HASH, 16, 4, 1 << 16, BPF_F_NO_PREALLOC };
// The traffic of each address whose only role is FLOATING.
SEC("maps") struct map atm_floating = { BPF_MAP_TYPE_PERCPU_HASH, 16, sizeof(struct floating), 4096, BPF_F_NO_PREALLOC };
// Indexed by a hash of both addresses. An entry stays until user space takes it.
SEC("maps") struct map atm_handshakes = { BPF_MAP_TYPE_ARRAY, 4, sizeof(struct handshake), HANDSHAKES, 0 };
SEC("maps") struct map atm_bypassed = { BPF_MAP_TYPE_PERCPU_ARRAY, 4, sizeof(struct bypassed), BYPASS_INTERFACES, 0 };
// Indexed by a hash of the destination address, protocol and port.
SEC("maps") struct map atm_backlogs = {
	BPF_MAP_TYPE_ARRAY, 4, sizeof(struct backlog), BACKLOGS, 0
};
// Maps each floating address to its interface index. A longer prefix with the value 0 exempts
// matching packets from the fence. The FENCE_ALWAYS bit marks addresses that other ATMs own.
#define FENCE_ALWAYS 0x80000000u
SEC("maps") struct map atm_fenced = { BPF_MAP_TYPE_LPM_TRIE, sizeof(struct source), 4, 1 << 18, BPF_F_NO_PREALLOC };
// The hashing maps. The loader sets their sizes. `atm_services` maps a flow key with a zeroed
// source to the service and its table in `atm_slots`. Each word there holds four slots, and each
// slot holds a 1-based index into `atm_templates`.
SEC("maps") struct map atm_services = { BPF_MAP_TYPE_HASH, sizeof(struct key), 4, 1, BPF_F_NO_PREALLOC };
SEC("maps") struct map atm_slots = { BPF_MAP_TYPE_ARRAY, 4, 8, 1, BPF_F_MMAPABLE };
SEC("maps") struct map atm_templates = { BPF_MAP_TYPE_ARRAY, 4, sizeof(struct flow_entry), 1, BPF_F_MMAPABLE };
// A bitmap of the client hashes whose segments must go to user space.
SEC("maps") struct map atm_vetoes = { BPF_MAP_TYPE_ARRAY, 4, 8, 1, BPF_F_MMAPABLE };
// Maps a source network to an interface. The network's hosts count as ordinary clients only on that
// interface. The value 256 matches no interface.
SEC("maps") struct map atm_sources = { BPF_MAP_TYPE_LPM_TRIE, sizeof(struct network), 4, 1, BPF_F_NO_PREALLOC };
SEC("maps") struct map atm_reports = { BPF_MAP_TYPE_RINGBUF, 0, 0, 4096, 0 };
// The map of flow entries is the only element of this array, so that `Kernel::resize` can replace
// it. The loader reads the definition of an inner map only from BTF.
#define NUMBER(name, value) int (*name)[value]
struct {
	NUMBER(type, BPF_MAP_TYPE_ARRAY_OF_MAPS);
	NUMBER(key_size, 4);
	NUMBER(value_size, 4);
	NUMBER(max_entries, 1);
	struct {
		NUMBER(type, BPF_MAP_TYPE_HASH);
		NUMBER(key_size, sizeof(struct key));
		NUMBER(value_size, sizeof(struct flow_entry));
		NUMBER(max_entries, 1);
		NUMBER(map_flags, BPF_F_NO_PREALLOC);
	} *values[];
} atm_entries SEC(".maps");
