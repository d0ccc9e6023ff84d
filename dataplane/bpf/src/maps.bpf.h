// The maps of atm.bpf.c, and the layouts of their keys and values. A test compares
// those with their twins in Rust.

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
// The slots of a Maglev table, and those in one value of `atm_slots`.
#define SLOTS 65537
#define PAGE_SLOTS 2000
// The sizes of the arrays in `struct shared`, and the longest frame that may get a note.
#define VOTERS_MAX 4
#define TICKETS 2048
#define CYCLES 1024
#define LOADS 2048
#define NOTED_FRAME_MAX 128

struct egress {
	__u16 link[6], mtu;
	__u8 iface, zero;
} __attribute__((aligned(8)));

struct voter {
	__u64 key[2];
	__u32 addresses[2];
	struct egress egress;
};

struct shared {
	__u64 deadline, dropped, epoch, lost, paused_until;
	// All roles that occur in `atm_roles`, and ROLES_VALID. It is 0 while that map changes.
	__u64 roles;
	// The epoch to which the bindings belong.
	__u64 bindings_epoch;
	// Not 0 while the kernel may report packets. A change cancels the reports that are under way.
	__u64 version;
	// The keys of `atm_rules` and `atm_routes` that have another scope are out of date.
	__u64 rules_scope, routes_scope;
	// Wake user space when `atm_reports` holds this many bytes. 0 means no wake-up.
	__u64 wake_at;
	// Whether some value in `atm_fenced` has the bit FENCE_ALWAYS.
	__u64 fence_always;
	// Advanced by user space, which has read all frames from before the previous round.
	__u64 round;
	// Whether the host's firewall judges first packets, and how many it has not admitted.
	__u64 screens, refused;
	// The index and the MAC address of each interface.
	__u64 interfaces[256], macs[256];
	// One bit for each service, set if a first packet did not fit into `atm_reports`.
	__u64 has_unreported, unreported[1024];
	// The number of `voters` plus one, or 0 if the kernel must write no notes.
	__u64 hops, stamp[3];
	// The key with which this host accepts and echoes the notes of others.
	__u64 key[2];
	struct voter voters[VOTERS_MAX];
	// The tickets of the first packets that wait for an echo. Whoever clears one sends its packet.
	__u64 tickets[TICKETS], last_ticket;
	// The position in each cycle of turns.
	__u64 turns[CYCLES];
	// The candidates of `wlc`: live connections << 32 | server << 16 | weight.
	__u64 loads[LOADS];
};

// An IPv4 address occupies the first 32-bit word of its array. The other three words are zero.
struct addresses {
	__u32 source[4], destination[4];
};

struct key {
	struct addresses addresses;
	__u32 ports;
	__u8 protocol, is_ipv6, zero[2];
} __attribute__((aligned(8)));

// The types from here to `struct note` are documented in dataplane/maps.
struct flow {
	__u32 client[4];
	__u16 client_port, vip_port, service, server;
} __attribute__((aligned(8)));

enum mode { PUNT, REPORT, QUIET, NOTED };

struct binding {
	__u64 last_use, seal;
	struct flow flow;
	__u16 source_port;
	__u8 mode, is_reply, iface, zero;
	__u16 scope;
};

struct path_key {
	__u16 service, server;
	__u32 is_reply;
} __attribute__((aligned(8)));

enum action { DIRECT, NAT, TUNNEL4, TUNNEL6 };
enum right { TO_FORWARD, TO_REPORT, TO_OPEN };

struct path {
	__u64 seal;
	struct addresses addresses;
	struct egress egress;
	__u16 counter, port;
	__u8 action, right, has_source, has_replies;
};

struct clients {
	__u32 prefix_len, scope, vip[4];
	__u16 port;
	__u8 protocol, is_ipv6;
	__u32 address[4];
};

enum choice { BY_ADDRESS_AND_PORT, BY_ADDRESS, BY_CLIENT, BY_TURN };

struct rule {
	__u16 service, target;
	__u8 choice, iface, is_noted, zero;
	__u16 turns, first_load, loads, unused;
} __attribute__((aligned(8)));

struct page_key {
	__u16 table, page;
} __attribute__((aligned(4)));

struct report {
	struct flow flow;
	struct tcphdr tcp;
	__u16 len;
	__u8 is_reply, is_new;
	__u64 at;
};

struct noting {
	__u64 ticket;
	__u16 source_port;
	__u8 len, iface, zero[4], frame[NOTED_FRAME_MAX];
};

struct note {
	__u64 tag, ticket, stamp[3];
	struct flow flow;
	__u16 source_port;
	__u8 is_ipv6, hop, is_echo, zero[3];
};

// The headers that precede a first packet on its way to a voter and back.
struct datagram {
	__u16 padding, link[6], type;
	struct iphdr ip;
	struct udphdr udp;
	__u32 format;
	struct note note;
};

// The search for the server with the fewest connections.
struct contest {
	__u64 best, tied;
	__u32 next, end, at;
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

// Per-CPU scratch space for the current packet.
struct work {
	// The packet's five-tuple, the one after NAT or the tunnel's ends, and that of the replies.
	struct key key, to, reply_key;
	struct binding binding, reply;
	struct path_key path_key;
	struct path path;
	struct rule rule;
	struct report report;
	struct headers in, out;
	struct datagram datagram;
	struct voter voter;
	struct contest contest;
	__u64 version, barrier, mac;
	// The length of the frame that the socket filter claimed for the fast path, or 0 once the tc
	// program has sent it.
	__u32 taken;
	// The length of the frame that the socket filter has left to the firewall, or 0. Its clone
	// `is_admitted`.
	__u32 screened, is_admitted;
	// Set if the kernel takes the frame's destination MAC address for this interface's.
	__u32 is_to_host, is_xdp;
	__u32 interface_in, interface_out, ip_len;
	// Lookup keys for `atm_roles` and `atm_bypassed`. IPv4 addresses are stored in IPv4-mapped
	// form.
	__u32 address[4], iface;
	// The length of the largest IP packet in the frame, after segmentation.
	__u32 packet_len;
	// The number of IP packets in the frame after segmentation, and their total length.
	__u32 packets, bytes;
	// Set for a SYN, FIN or RST; for any SYN; and for a SYN that is no SYN-ACK.
	__u32 changes_state, has_syn, is_syn;
	// Set if the packet has a binding, and if it may be the first one of a connection.
	__u32 is_bound, may_open;
	// Set if the claimed frame must go to the voters first.
	__u32 needs_echo;
	// The first option of a SYN, as it came and as it leaves. They differ if its MSS is too large.
	__u32 option, new_option;
	__u32 index;
	struct page_key page_key;
	struct clients clients;
};

// The bits of a value in `atm_roles`. bypass.rs has their twins.
enum role { BALANCED = 1, FLOATING = 2, BEHIND_NAT = 4, ROLES_VALID = 8 };

// A value of `atm_counters`.
struct forwarded {
	__u64 frames, packets, bytes;
};

// The numbers of frames that have bypassed user space on one interface.
struct bypassed {
	__u64 host, other_vlan, shed, received, sent;
};

// A value of `atm_floating`.
struct floating {
	struct volume {
		__u64 packets, bytes;
	} received, sent;
	__u64 syns;
};

// A sampled TCP handshake with a floating address.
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
// The maps of the fast path. The loader sets their sizes.
SEC("maps") struct map atm_paths = { BPF_MAP_TYPE_HASH, sizeof(struct path_key), sizeof(struct path), 1, BPF_F_NO_PREALLOC };
SEC("maps") struct map atm_rules = { BPF_MAP_TYPE_LPM_TRIE, sizeof(struct clients), sizeof(struct rule), 1, BPF_F_NO_PREALLOC };
SEC("maps") struct map atm_routes = { BPF_MAP_TYPE_LPM_TRIE, sizeof(struct clients), sizeof(struct egress), 1, BPF_F_NO_PREALLOC };
SEC("maps") struct map atm_slots = { BPF_MAP_TYPE_HASH, sizeof(struct page_key), 2 * PAGE_SLOTS, 1, BPF_F_NO_PREALLOC };
SEC("maps") struct map atm_reports = { BPF_MAP_TYPE_RINGBUF, 0, 0, 4096, 0 };
SEC("maps") struct map atm_notes = { BPF_MAP_TYPE_RINGBUF, 0, 0, 4096, 0 };
// Holds `atm_filter_first`.
SEC("maps") struct map atm_tail = { BPF_MAP_TYPE_PROG_ARRAY, 4, 4, 1, 0 };
// The map of bindings is the only element of this array, so that `Kernel::resize` can replace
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
		NUMBER(value_size, sizeof(struct binding));
		NUMBER(max_entries, 1);
		NUMBER(map_flags, BPF_F_NO_PREALLOC);
	} *values[];
} atm_bindings SEC(".maps");
