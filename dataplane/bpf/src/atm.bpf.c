// The kernel's part of the packet path: the egress gate (ADR-0006), the fast path (ADR-0022), the
// fence of the floating addresses (ADR-0030) and the bypass for the host's own traffic (ADR-0033).
// guard.bpf.h has the guard and the screen (ADR-0054). `make bpf` compiles this file.
//
// The fast path is only a cache. A flow entry records how the user-space core forwarded one packet,
// and the fast path forwards the flow's other ordinary packets the same way. The hashing maps
// record where the core would send a busy service's other TCP segments (ADR-0034). All remaining
// packets for the cluster go to user space unchanged.

#include "basics.bpf.h"

// Keeps `atm_filter` within 20 KiB, which older kernels allow a socket (`net.core.optmem_max`).
#define CALLED static __attribute__((noinline))

HELPER(__u64, ktime_get_boot_ns, void);
HELPER(__u32, get_prandom_u32, void);
HELPER(long, redirect, __u32, __u64);
HELPER(long, skb_adjust_room, void *, __s32, __u32, __u64);
HELPER(__u64, xdp_get_buff_len, void *);
HELPER(long, xdp_load_bytes, void *, __u32, void *, __u32);
HELPER(long, xdp_store_bytes, void *, __u32, const void *, __u32);
HELPER(long, xdp_adjust_head, void *, int);
HELPER(void *, ringbuf_reserve, void *, __u64, __u64);
HELPER(void, ringbuf_submit, void *, __u64);
HELPER(void, ringbuf_discard, void *, __u64);
HELPER(__u64, ringbuf_query, void *, __u64);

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

// Folds a sum of words into 16 bits (RFC 1071, section 2).
INLINE __u16 fold(__u64 sum)
{
	sum = (sum & 0xffffffff) + (sum >> 32);
	sum = (sum & 0xffff) + (sum >> 16);
	sum = (sum & 0xffff) + (sum >> 16);
	return sum + (sum >> 16);
}

INLINE __u16 checksum(const struct iphdr *ip)
{
	const __u32 *word = (const void *)ip;
	return ~fold((__u64)word[0] + word[1] + word[2] + word[3] + word[4]);
}

// Returns whether the copied flow entry is consistent, by verifying its seal (a hash of the key and
// the contents). The map reuses a deleted entry's memory immediately, even while a program is
// reading it.
INLINE bool is_sealed(const struct work *work)
{
	const __u64 *key = (const void *)&work->key, *entry = (const void *)&work->entry;
	__u64 seal = 0;
#pragma unroll
	for (int at = 0; at < 14; at++)
		seal = ((seal << 23 | seal >> 41) ^ (at < 5 ? key[at] : entry[at - 3])) * 0x2545f491;
	return seal == work->entry.seal;
}

// Returns the length of the transport header, or 0 if user space must handle the packet.
INLINE __u32 parse_transport(struct work *work, const union transport *header, __u32 len)
{
	work->key.ports = header->ports;
	work->changes_state = work->is_syn = false;
	if (work->key.protocol == IPPROTO_UDP)
		return len >= 8 && swap16(header->udp.len) == len ? 8 : 0;
	const struct tcphdr *tcp = &header->tcp;
	if (work->key.protocol != IPPROTO_TCP || (tcp->syn && (tcp->ack || tcp->fin || tcp->rst)))
		return 0;
	work->changes_state = tcp->syn | tcp->fin | tcp->rst;
	work->is_syn = tcp->syn;
	return tcp->doff >= 5 && tcp->doff * 4u <= len ? tcp->doff * 4 : 0;
}

// Parses the packet's headers into the flow key. Returns the combined length of the IP and
// transport headers, or 0 if user space must handle the packet.
INLINE __u32 parse(struct work *work)
{
	struct key *key = &work->key;
	__u32 transport;
	__builtin_memset(key, 0, sizeof(*key));
	if (work->in.type == swap16(ETH_P_IP)) {
		const struct iphdr *ip = &work->in.v4.ip;
		work->ip_len = swap16(ip->tot_len);
		if (ip->version != 4 || ip->ihl != 5 || ip->frag_off & ~swap16(DONT_FRAGMENT) ||
		    ip->ttl <= 1 || work->ip_len < 20 || checksum(ip))
			return 0;
		key->addresses.source[0] = ip->saddr;
		key->addresses.destination[0] = ip->daddr;
		key->protocol = ip->protocol;
		transport = parse_transport(work, &work->in.v4.transport, work->ip_len - 20);
		return transport ? 20 + transport : 0;
	}
	const struct ipv6hdr *ip = &work->in.v6.ip;
	if (work->in.type != swap16(ETH_P_IPV6) || ip->version != 6 || ip->hop_limit <= 1)
		return 0;
	work->ip_len = 40 + swap16(ip->payload_len);
	copy(&key->addresses, (const __u64 *)ip + 1, 32);
	key->protocol = ip->nexthdr;
	key->is_ipv6 = true;
	transport = parse_transport(work, &work->in.v6.transport, work->ip_len - 40);
	return transport ? 40 + transport : 0;
}

INLINE bool is_same_address(const __u16 *one, const __u16 *other)
{
	return !((one[0] ^ other[0]) | (one[1] ^ other[1]) | (one[2] ^ other[2]));
}

// Returns whether `work->entry` is valid and covers the frame, and prepares the link header if so.
INLINE bool applies(struct work *work, volatile struct shared *shared, bool is_xdp)
{
	const struct flow_entry *entry = &work->entry;
	if (shared->interfaces[entry->iface_in] != work->interface_in ||
	    !(work->is_to_host || is_same_address(work->in.link, entry->link_in)))
		return false;
	if (work->packet_len > entry->mtu || (entry->action >= TUNNEL4 && work->ip_len > 0xffff - 40))
		return false;
	const __u32 *offset = map_lookup_elem(&atm_offsets, &entry->counter);
	if (!offset || entry->generation != (__u32)(shared->generation + *offset))
		return false;
	__u64 now = work->now = ktime_get_boot_ns();
	if (now >= shared->deadline || entry->epoch != (__u32)shared->epoch || now < shared->paused_until)
		return false;
	work->interface_out = shared->interfaces[entry->iface_out];
	copy(work->out.link, entry->link_out, 12);
	work->out.type = work->in.type;
	// Leave frames for a different egress interface to tc, because some drivers silently drop frames
	// that XDP redirects.
	return is_xdp ? work->interface_out == work->interface_in : work->interface_out != 0;
}

INLINE bool has_flow_entry(struct work *work, volatile struct shared *shared, bool is_xdp)
{
	void *entries = only(&atm_entries);
	if (!entries || work->changes_state)
		return false;
	struct flow_entry *found = map_lookup_elem(entries, &work->key);
	if (!found)
		return false;
	work->entry = *found;
	asm volatile("" ::: "memory");
	if (!is_sealed(work) || !applies(work, shared, is_xdp))
		return false;
	found->last_use = work->now;
	return true;
}

// This function and `hash_address` must match dataplane/core/src/scheduler/hash.rs.
INLINE __u64 hash_word(__u64 hash, __u64 word)
{
	word = (hash ^ word) + 0x9e3779b97f4a7c15;
	word = (word ^ word >> 30) * 0xbf58476d1ce4e5b9;
	word = (word ^ word >> 27) * 0x94d049bb133111eb;
	return word ^ word >> 31;
}

// Hashes the source address without its last `host_bits`, which are fewer than it has.
INLINE __u64 hash_address(__u64 seed, const struct key *key, __u8 host_bits)
{
	const __u64 *half = (const void *)key->addresses.source;
	__u64 mask = ~0ull << host_bits % 64;
	if (!key->is_ipv6)
		return hash_word(seed, __builtin_bswap32(key->addresses.source[0]) & mask);
	seed = hash_word(seed, __builtin_bswap64(half[0]) & (host_bits < 64 ? ~0ull : mask));
	return hash_word(seed, __builtin_bswap64(half[1]) & (host_bits < 64 ? mask : 0));
}

// Returns a word of an array, or `missing` if there is none at this index.
INLINE __u64 word_at(struct work *work, void *map, __u32 index, __u64 missing)
{
	work->index = index;
	const volatile __u64 *word = map_lookup_elem(map, &work->index);
	return word ? *word : missing;
}

// An atomic exchange is the only full memory barrier that BPF has.
INLINE void memory_barrier(struct work *work)
{
	__sync_lock_test_and_set(&work->barrier, 0);
}

// Returns the 1-based index of a sticky client's template, or 0 if the client is not cached. The
// low bits of its hash select a word, which has the other bits and the index.
INLINE __u16 find_client(struct work *work)
{
	__u32 first = work->homes.table * SLOT_WORDS;
	__u64 secret = word_at(work, &atm_slots, first + CLIENTS, 0);
	__u64 hash = hash_address(secret, &work->key, work->homes.host_bits);
	__u64 word = word_at(work, &atm_slots, first + hash % CLIENTS, 0);
	return word / CLIENTS == hash / CLIENTS ? word % CLIENTS : 0;
}

// Like `find_client`, for the Maglev slot of a hash.
INLINE __u16 find_slot(struct work *work, __u64 hash)
{
	__u64 slot = (hash >> 32) * SLOTS >> 32;
	return word_at(work, &atm_slots, work->homes.table * SLOT_WORDS + slot / 4, 0) >> slot % 4 * 16;
}

// Copies the template for the segment's hashed server to `work->entry`, and stores the template's
// index in `work->index`. Returns false if there is no template, or if user space must handle this
// connection or source.
INLINE bool find_template(struct work *work)
{
	work->service = work->key;
	__builtin_memset(work->service.addresses.source, 0, 16);
	work->service.ports &= 0xffff0000;
	const struct service *homes = map_lookup_elem(&atm_services, &work->service);
	if (!homes)
		return false;
	work->homes = *homes;
	__u64 address = hash_address(0, &work->key, 0);
	__u64 hash = hash_word(address, swap16(work->key.ports));
	if (word_at(work, &atm_vetoes, hash % VETOES / 64, -1) >> hash % 64 & 1)
		return false;
	__u16 number = work->homes.rule == BY_CLIENT ? find_client(work) :
		find_slot(work, work->homes.rule == BY_ADDRESS ? address : hash);
	work->index = number - 1;
	const struct flow_entry *template = map_lookup_elem(&atm_templates, &work->index);
	if (!template)
		return false;
	work->entry = *template;
	work->client.prefix_len = 160;
	work->client.is_ipv6 = work->key.is_ipv6;
	copy(work->client.address, work->key.addresses.source, 16);
	const __u32 *only_on = map_lookup_elem(&atm_sources, &work->client);
	return (!only_on || *only_on == work->entry.iface_in) &&
	       !is_same_address(work->in.link, work->in.link + 3);
}

// Invalidates the flow entry of a closing connection. User space removes the entry only when it
// reads the report. Until then, the entry would hide a new handshake on the same ports.
INLINE void void_flow_entry(struct work *work)
{
	void *entries = only(&atm_entries);
	struct flow_entry *found = entries ? map_lookup_elem(entries, &work->key) : 0;
	if (found)
		found->mtu = 0;
}

// Returns whether the segment can go to its hashed server, and reports it to user space if so
// (ADR-0034).
INLINE bool goes_home(struct work *work, volatile struct shared *shared, bool is_xdp)
{
	work->homes_version = shared->homes_version;
	if (!work->homes_version || work->key.protocol != IPPROTO_TCP)
		return false;
	if (work->is_syn && shared->screens && !work->is_admitted)
		return false;
	memory_barrier(work);
	if (!find_template(work) || !applies(work, shared, is_xdp))
		return false;
	struct report *report = ringbuf_reserve(&atm_reports, sizeof(*report), 0);
	if (!report) {
		// A connection whose end went unreported would count as open for hours.
		if (work->changes_state && !work->is_syn)
			return false;
		__sync_fetch_and_or(&shared->unreported, 1ull << work->homes.table % 64);
	}
	// The barrier ensures that either user space sees the reserved report or the bit, or this
	// program sees that the maps were withdrawn.
	memory_barrier(work);
	bool is_current = shared->homes_version == work->homes_version;
	if (!report)
		return is_current;
	if (!is_current) {
		ringbuf_discard(report, BPF_RB_NO_WAKEUP);
		return false;
	}
	copy(report->client, work->key.addresses.source, 16);
	if (work->key.is_ipv6) {
		report->tcp = work->in.v6.transport.tcp;
		report->len = work->ip_len - 40;
	} else {
		report->tcp = work->in.v4.transport.tcp;
		report->len = work->ip_len - 20;
	}
	report->template = work->index;
	if (report->tcp.fin || report->tcp.rst)
		void_flow_entry(work);
	__u64 wake_at = shared->wake_at;
	if (wake_at && ringbuf_query(&atm_reports, BPF_RB_AVAIL_DATA) >= wake_at) {
		shared->wake_at = 0;
		ringbuf_submit(report, BPF_RB_FORCE_WAKEUP);
	} else {
		ringbuf_submit(report, BPF_RB_NO_WAKEUP);
	}
	return true;
}

// Returns whether the fast path forwards this frame of `len` bytes. `segment` is the GSO segment
// size, or 0 if this is not a GSO frame.
INLINE bool decide(struct work *work, void *frame, bool is_xdp, __u32 len, __u32 segment)
{
	// Load as many bytes of the IP and transport headers as the frame's length allows.
	__u32 loaded = len >= 74 ? 74 : len >= 62 ? 62 : len >= 54 ? 54 : 42;
	if ((is_xdp ? xdp_load_bytes : skb_load_bytes)(frame, 0, work->in.link, loaded))
		return false;
	__u32 headers = parse(work), end = ETH_HLEN + work->ip_len;
	// Bytes after the IP packet are allowed only as padding up to the minimum Ethernet frame size.
	if (!headers || end > len || (end < len && len > ETH_ZLEN))
		return false;
	// Leave UDP GSO frames to user space, because the server would decapsulate one as a single large
	// datagram.
	if (segment && (work->key.protocol != IPPROTO_TCP || segment < SEGMENT_MIN))
		return false;
	work->packet_len = segment ? headers + segment : work->ip_len;
	// Count the headers once for each segment of a GSO frame, as `Volume::of_frame` does.
	__u32 further = segment && work->ip_len > headers ? (work->ip_len - headers - 1) / segment : 0;
	work->packets = 1 + further;
	work->bytes = work->ip_len + further * headers;
	volatile struct shared *shared = only(&atm_shared);
	return shared && (has_flow_entry(work, shared, is_xdp) || goes_home(work, shared, is_xdp));
}

// Builds the outer header in the same way as the core (RFC 2003, RFC 2473, RFC 4213).
INLINE void encapsulate(struct work *work, bool in_ipv6)
{
	bool is_ipv6 = work->key.is_ipv6;
	const struct ipv6hdr *inner = &work->in.v6.ip;
	__u8 class = is_ipv6 ? inner->priority << 4 | inner->flow_lbl[0] >> 4 : work->in.v4.ip.tos;
	__u8 protocol = is_ipv6 ? IPPROTO_IPV6 : IPPROTO_IPIP;
	if (in_ipv6) {
		struct ipv6hdr *ip = &work->out.v6.ip;
		work->out.type = swap16(ETH_P_IPV6);
		*(__u32 *)ip = __builtin_bswap32(6 << 28 | class << 20);
		ip->payload_len = swap16(work->ip_len);
		ip->nexthdr = protocol;
		ip->hop_limit = OUTER_TTL;
		copy((__u64 *)ip + 1, &work->entry.addresses, 32);
		return;
	}
	work->out.type = swap16(ETH_P_IP);
	work->out.v4.ip = (struct iphdr){
		.version = 4,
		.ihl = 5,
		.tos = class,
		.tot_len = swap16(work->ip_len + 20),
		.id = get_prandom_u32(),
		.frag_off = is_ipv6 ? 0 : work->in.v4.ip.frag_off,
		.ttl = OUTER_TTL,
		.protocol = protocol,
		.saddr = work->entry.addresses.source[0],
		.daddr = work->entry.addresses.destination[0],
	};
	work->out.v4.ip.check = checksum(&work->out.v4.ip);
}

// Builds the translated IP header. Returns the change to the pseudo-header's sum (RFC 1624, section
// 3).
INLINE __u16 translate(struct work *work, bool is_ipv6)
{
	if (is_ipv6) {
		work->out.v6.ip = work->in.v6.ip;
		work->out.v6.ip.hop_limit--;
		copy((__u64 *)&work->out.v6.ip + 1, &work->entry.addresses, 32);
	} else {
		struct iphdr *ip = &work->out.v4.ip;
		*ip = work->in.v4.ip;
		ip->ttl--;
		ip->saddr = work->entry.addresses.source[0];
		ip->daddr = work->entry.addresses.destination[0];
		ip->check = 0;
		ip->check = checksum(ip);
	}
	const __u32 *old = (void *)&work->key.addresses, *new = (void *)&work->entry.addresses;
	__u64 change = 0;
#pragma unroll
	for (int at = 0; at < 8; at += is_ipv6 ? 1 : 4)
		change += (__u64)~old[at] + new[at];
	return fold(change);
}

// Counts a lost packet and pauses the fast path, because the next packet might be lost as well.
INLINE void lose(void)
{
	struct shared *shared = only(&atm_shared);
	if (shared) {
		__sync_fetch_and_add(&shared->lost, 1);
		shared->paused_until = ktime_get_boot_ns() + PAUSE_NS;
	}
}

INLINE void count(struct work *work)
{
	struct forwarded *forwarded = map_lookup_elem(&atm_counters, &work->entry.counter);
	if (forwarded) {
		forwarded->frames++;
		forwarded->packets += work->packets;
		forwarded->bytes += work->bytes;
	}
}

// The rewrite functions return true on failure. `size` is the length of the new IP header.
INLINE bool tc_tunnel(struct __sk_buff *skb, struct work *work, __u32 size)
{
	__u64 kind = size == 40 ? BPF_F_ADJ_ROOM_ENCAP_L3_IPV6 : BPF_F_ADJ_ROOM_ENCAP_L3_IPV4;
	encapsulate(work, size == 40);
	return skb_adjust_room(skb, size, BPF_ADJ_ROOM_MAC, kind | BPF_F_ADJ_ROOM_FIXED_GSO) ||
	       skb_store_bytes(skb, ETH_HLEN, &work->out.v6, size, BPF_F_RECOMPUTE_CSUM);
}

INLINE bool tc_nat(struct __sk_buff *skb, struct work *work, __u32 size)
{
	bool is_udp = work->key.protocol == IPPROTO_UDP;
	__u32 field = ETH_HLEN + size +
		      (is_udp ? offsetof(struct udphdr, check) : offsetof(struct tcphdr, check));
	__u64 flags = is_udp ? BPF_F_MARK_MANGLED_0 : 0;
	// Use l4_csum_replace, because only the kernel knows whether the checksum is complete or
	// offloaded.
	if (l4_csum_replace(skb, field, 0, translate(work, size == 40), flags | BPF_F_PSEUDO_HDR) ||
	    skb_store_bytes(skb, ETH_HLEN, &work->out.v6, size, BPF_F_RECOMPUTE_CSUM))
		return true;
	return work->key.ports != work->entry.ports &&
	       (l4_csum_replace(skb, field, work->key.ports, work->entry.ports, flags | 4) ||
		skb_store_bytes(skb, ETH_HLEN + size, &work->entry.ports, 4, 0));
}

INLINE bool xdp_tunnel(struct xdp_md *xdp, struct work *work, __u32 size)
{
	encapsulate(work, size == 40);
	return xdp_adjust_head(xdp, -size) || xdp_store_bytes(xdp, ETH_HLEN, &work->out.v6, size);
}

INLINE bool xdp_nat(struct xdp_md *xdp, struct work *work, __u32 size)
{
	union transport *header = size == 40 ? &work->out.v6.transport : &work->out.v4.transport;
	__u64 change = translate(work, size == 40) + (__u64)~work->key.ports + work->entry.ports;
	*header = size == 40 ? work->in.v6.transport : work->in.v4.transport;
	header->ports = work->entry.ports;
	if (work->key.protocol == IPPROTO_TCP) {
		header->tcp.check = ~fold(change + (__u16)~header->tcp.check);
		return xdp_store_bytes(xdp, ETH_HLEN, &work->out.v6, size + sizeof(struct tcphdr));
	}
	// Zero means that the datagram has no checksum (RFC 768).
	if (header->udp.check)
		header->udp.check = (__u16)~fold(change + (__u16)~header->udp.check) ?: 0xffff;
	return xdp_store_bytes(xdp, ETH_HLEN, &work->out.v6, size + sizeof(struct udphdr));
}

INLINE bool take(struct __sk_buff *skb)
{
	struct work *work = only(&atm_work);
	if (!work)
		return false;
	// If `taken` is still set, the previously claimed frame was never sent: `atm_forward` was
	// detached, or another tc program consumed the frame.
	if (work->taken)
		lose();
	work->taken = 0;
	work->is_syn = false;
	work->interface_in = skb->ifindex;
	work->is_to_host = skb->pkt_type == PACKET_HOST;
	if (skb->vlan_present || !decide(work, skb, false, skb->len, skb->gso_size))
		return false;
	work->taken = skb->len;
	return true;
}

INLINE int send_taken(struct __sk_buff *skb)
{
	struct work *work = only(&atm_work);
	if (!work || work->taken != skb->len || work->interface_in != skb->ifindex)
		return TC_ACT_UNSPEC;
	work->taken = 0;
	bool failed = false;
	if (work->entry.action == NAT)
		failed = work->key.is_ipv6 ? tc_nat(skb, work, 40) : tc_nat(skb, work, 20);
	else if (work->entry.action != DIRECT)
		failed = work->entry.action == TUNNEL6 ? tc_tunnel(skb, work, 40) : tc_tunnel(skb, work, 20);
	if (failed || skb_store_bytes(skb, 0, work->out.link, ETH_HLEN, 0)) {
		lose();
		return TC_ACT_SHOT;
	}
	count(work);
	skb->mark = TX_MARK;
	// A veth passes this field on, and a guard behind it would take the frame for its own clone.
	skb->tc_index = 0;
	return redirect(work->interface_out, 0);
}

INLINE __u32 roles_of(struct work *work, const void *address, bool is_ipv6)
{
	if (is_ipv6) {
		copy(work->address, (const __u32 *)address, 16);
	} else {
		work->address[0] = work->address[1] = 0;
		work->address[2] = __builtin_bswap32(0xffff);
		work->address[3] = *(const __u32 *)address;
	}
	const __u32 *roles = map_lookup_elem(&atm_roles, work->address);
	return roles ? *roles : 0;
}

INLINE void count_frame(struct __sk_buff *skb, struct volume *volume)
{
	volume->packets += skb->gso_segs ?: 1;
	volume->bytes += skb->len - ETH_HLEN;
}

// Takes the last words of both addresses, and space for the index.
INLINE struct handshake *find_handshake(__u32 address, __u32 client, __u32 *index)
{
	*index = hash_word(address, client) % HANDSHAKES;
	return map_lookup_elem(&atm_handshakes, index);
}

// Follows a client's segment before the host's firewall sees it (ADR-0046). A busy address only
// reads its entries. CPUs may overwrite each other's, which spoils one sample.
INLINE void sample_request(struct work *work, const struct tcphdr *tcp, bool is_ipv6)
{
	const __u32 *source6 = (const void *)&work->in.v6.ip.saddr;
	const __u32 client = CHOOSE(is_ipv6, source6[3], work->in.v4.ip.saddr);
	struct handshake *entry = find_handshake(work->address[3], client, &work->index);
	if (!entry || (entry->state != UNUSED && (entry->state != REQUESTED || entry->client[3] != client)))
		return;
	if (!tcp->syn) {
		if (entry->state == REQUESTED && entry->client_port == tcp->source)
			entry->state = ACKNOWLEDGED;
		return;
	}
	const __u64 now = ktime_get_boot_ns();
	if (tcp->ack || now < entry->last_syn_at + HANDSHAKE_NS)
		return;
	copy(entry->address, work->address, 16);
	// An IPv4 client has the same prefix as the address.
	copy(entry->client, work->address, 12);
	if (is_ipv6)
		copy(entry->client, source6, 12);
	entry->client[3] = client;
	entry->port = tcp->dest;
	entry->client_port = tcp->source;
	entry->first_syn_at = entry->first_syn_at ?: now;
	entry->last_syn_at = now;
	entry->state = REQUESTED;
}

// Counts a frame that the host receives at the floating address in `work->address`.
INLINE void count_floating(struct __sk_buff *skb, struct work *work)
{
	struct floating *traffic = map_lookup_elem(&atm_floating, work->address);
	if (!traffic)
		return;
	count_frame(skb, &traffic->in);
	const bool is_ipv6 = work->in.type == swap16(ETH_P_IPV6);
	const __u8 protocol = CHOOSE(is_ipv6, work->in.v6.ip.nexthdr, work->in.v4.ip.protocol);
	const __u32 transport = ETH_HLEN + (is_ipv6 ? 40 : work->in.v4.ip.ihl * 4);
	const struct tcphdr *tcp = &work->out.v6.transport.tcp;
	if (protocol != IPPROTO_TCP || skb_load_bytes(skb, transport, (void *)tcp, sizeof(*tcp)))
		return;
	traffic->syns += tcp->syn && !tcp->ack;
	sample_request(work, tcp, is_ipv6);
}

// Returns true for the common protocols in which user space finds nothing of interest, unless a
// packet has one of its addresses. linux/in.h lacks the numbers of OSPF and VRRP.
INLINE bool may_bypass(__u8 protocol)
{
	return protocol == IPPROTO_TCP || protocol == IPPROTO_UDP || protocol == IPPROTO_GRE ||
	       protocol == IPPROTO_ESP || protocol == 89 || protocol == 112;
}

// Returns true if user space would certainly leave this frame to the host, without updating any
// state. This mirrors `Forwarder::classify`.
INLINE bool is_for_host(struct __sk_buff *skb, struct work *work, volatile struct shared *shared)
{
	const struct iphdr *v4 = &work->in.v4.ip;
	const struct ipv6hdr *v6 = &work->in.v6.ip;
	__u32 from, to;
	if (!shared->roles || skb_load_bytes(skb, 0, work->in.link, ETH_HLEN + sizeof(*v4)))
		return false;
	if (work->in.type == swap16(ETH_P_IP)) {
		if (!may_bypass(v4->protocol) || v4->frag_off & ~swap16(DONT_FRAGMENT))
			return false;
		from = roles_of(work, &v4->saddr, false);
		to = roles_of(work, &v4->daddr, false);
	} else {
		if (work->in.type != swap16(ETH_P_IPV6) || !may_bypass(v6->nexthdr) ||
		    skb_load_bytes(skb, ETH_HLEN, &work->in.v6.ip, sizeof(*v6)))
			return false;
		from = roles_of(work, &v6->saddr, true);
		to = roles_of(work, &v6->daddr, true);
	}
	if (from & BEHIND_NAT || to & BALANCED)
		return false;
	if (!(to & FLOATING))
		return true;
	// Without the lease, user space relays the packets for a floating address.
	if (ktime_get_boot_ns() >= shared->deadline)
		return false;
	count_floating(skb, work);
	return true;
}

INLINE bool is_other_vlan(struct __sk_buff *skb)
{
	return skb->vlan_present && skb->vlan_tci & VLAN_ID_MASK;
}

// Copies bytes at an offset from the network header, because some links have no link-layer header.
// Returns true on success.
INLINE bool load_network(struct __sk_buff *skb, __u32 offset, void *to, __u32 len)
{
	return !skb_load_bytes_relative(skb, offset, to, len, BPF_HDR_START_NET);
}

#include "guard.bpf.h"

// Returns true if the frame's service has used up its share of the queue to user space (ADR-0016).
// The frames that `take` could not parse, such as fragments, have one share together. CPUs may
// overwrite each other's counts, which only admits more.
INLINE bool exceeds_backlog(struct work *work, volatile struct shared *shared)
{
	if (work->in.type == swap16(ETH_P_ARP))
		return false;
	const __u64 *half = (const void *)work->key.addresses.destination;
	__u32 port = (work->key.ports & 0xffff0000) | work->key.protocol << 1 | work->is_syn;
	work->index = hash_word(hash_word(half[0], port), half[1]) % BACKLOGS;
	struct backlog *backlog = map_lookup_elem(&atm_backlogs, &work->index);
	if (!backlog)
		return false;
	__u32 round = shared->round;
	if (backlog->round != round) {
		backlog->previous = backlog->round + 1 == round ? backlog->current : 0;
		backlog->current = 0;
		backlog->round = round;
	}
	if (backlog->previous + backlog->current >= BACKLOG_MAX)
		return true;
	backlog->current += work->is_syn ? SYN_WEIGHT : 1;
	return false;
}

#define SEARCH_STEP 16

// Searches the next SEARCH_STEP interfaces, and advances `work->iface` past those that differ.
CALLED bool search_interfaces(const volatile __u64 *interfaces, __u32 index, volatile struct work *work)
{
#pragma unroll
	for (int at = 0; at < SEARCH_STEP; at++) {
		if (interfaces[at] == index)
			return true;
		work->iface++;
	}
	return false;
}

// Returns whether the frame can bypass user space, and counts it if so.
CALLED bool bypass(struct __sk_buff *skb, bool may_shed)
{
	struct work *work = only(&atm_work);
	volatile struct shared *shared = only(&atm_shared);
	if (!work || !shared)
		return false;
	const __u32 index = skb->ifindex;
	work->iface = 0;
#pragma unroll
	for (int at = 0; at < BYPASS_INTERFACES; at += SEARCH_STEP) {
		if (search_interfaces(&shared->interfaces[at], index, work))
			break;
	}
	struct bypassed *bypassed = map_lookup_elem(&atm_bypassed, &work->iface);
	if (!bypassed)
		return false;
	if (is_other_vlan(skb))
		bypassed->other_vlan++;
	else if (is_for_host(skb, work, shared))
		bypassed->host++;
	else if (may_shed && exceeds_backlog(work, shared))
		bypassed->shed++;
	else
		return false;
	return true;
}

// The packet socket's filter. It alone decides whether a frame takes the fast path, goes to user
// space or is left to the host. It runs before the tc ingress hook, on the same CPU.
SEC("socket") int atm_filter(struct __sk_buff *skb)
{
	struct work *work = only(&atm_work);
	volatile struct shared *shared = only(&atm_shared);
	if (!work || !shared || !begin_frame(skb, work, shared))
		return 0;
	// Without services, nearly all frames are the host's, and need no lookup of a flow.
	if ((shared->roles & ~FLOATING) == ROLES_VALID && bypass(skb, false))
		return 0;
	if (take(skb) || withhold(skb, work, shared) || bypass(skb, true))
		return 0;
	// The pnet port cannot see VLAN tags, so truncate frames from other VLANs to a length that it
	// recognizes.
	return is_other_vlan(skb) ? OTHER_VLAN_LEN : skb->len;
}

// Runs at the tc ingress hook, and sends the frame that the filter has claimed.
SEC("classifier") int atm_forward(struct __sk_buff *skb)
{
	return send_taken(skb);
}

// Runs the logic of both `atm_filter` and `atm_forward`, for tests. BPF_PROG_TEST_RUN cannot test
// the socket filter directly, because it omits the Ethernet header.
SEC("classifier") int atm_rehearse(struct __sk_buff *skb)
{
	take(skb);
	return send_taken(skb);
}

// Returns whether `atm_filter` would let this frame bypass user space, for tests.
SEC("classifier") int atm_rehearse_bypass(struct __sk_buff *skb)
{
	return bypass(skb, false);
}

// Runs in the network driver. Frames sent by XDP bypass the egress gate, so the lease is not
// checked again after this program.
SEC("xdp") int atm_xdp(struct xdp_md *xdp)
{
	struct work *work = only(&atm_work);
	if (!work)
		return XDP_PASS;
	work->interface_in = xdp->ingress_ifindex;
	work->is_to_host = work->is_admitted = false;
	if (!decide(work, xdp, true, xdp_get_buff_len(xdp), 0))
		return XDP_PASS;
	bool failed = false;
	if (work->entry.action == NAT)
		failed = work->key.is_ipv6 ? xdp_nat(xdp, work, 40) : xdp_nat(xdp, work, 20);
	else if (work->entry.action != DIRECT)
		failed = work->entry.action == TUNNEL6 ? xdp_tunnel(xdp, work, 40) : xdp_tunnel(xdp, work, 20);
	if (failed || xdp_store_bytes(xdp, 0, work->out.link, ETH_HLEN)) {
		lose();
		return XDP_DROP;
	}
	count(work);
	return XDP_TX;
}

// Runs at the tc egress hook, and drops marked frames once the lease has expired.
SEC("classifier") int atm_gate(struct __sk_buff *skb)
{
	if (skb->mark != TX_MARK)
		return TC_ACT_UNSPEC;
	struct shared *shared = only(&atm_shared);
	if (!shared)
		return TC_ACT_SHOT;
	__u64 now = ktime_get_boot_ns();
	if (now < shared->deadline)
		return TC_ACT_UNSPEC;
	__sync_fetch_and_add(&shared->dropped, 1);
	return TC_ACT_SHOT;
}

INLINE bool is_fenced(struct __sk_buff *skb, const struct source *source, bool has_lease)
{
	const __u32 *value = map_lookup_elem(&atm_fenced, source);
	if (!value || (has_lease && !(*value & FENCE_ALWAYS)))
		return false;
	const __u32 link = *value & ~FENCE_ALWAYS;
	// Allow packets that arrived on the address's link and are being routed to another link.
	// They were sent by the address's current owner.
	return link && (skb->ingress_ifindex != link || skb->ifindex == link);
}

// Returns whether the packet is from a fenced address, or advertises one. A field that cannot be
// loaded is zero, which matches no address and no exception.
INLINE bool names_floating(struct __sk_buff *skb, bool has_lease)
{
	struct source *source = only(&atm_source);
	if (!source)
		return true;
	*source = (struct source){ .prefix_len = 160, .address[2] = __builtin_bswap32(0xffff) };
	if (skb->protocol == swap16(ETH_P_ARP)) {
		// The sender's protocol address (RFC 826).
		load_network(skb, 14, &source->address[3], 4);
		return is_fenced(skb, source, has_lease);
	}
	if (skb->protocol == swap16(ETH_P_IP)) {
		struct iphdr ip = {};
		load_network(skb, 0, &ip, sizeof(ip));
		source->address[3] = ip.saddr;
		source->protocol = ip.frag_off & swap16(FRAGMENT_OFFSET) ? IPPROTO_FRAGMENT : ip.protocol;
		load_network(skb, ip.ihl * 4, source->port, 2);
		return is_fenced(skb, source, has_lease);
	}
	if (skb->protocol != swap16(ETH_P_IPV6))
		return false;
	__u32 transport = sizeof(struct ipv6hdr);
	load_network(skb, offsetof(struct ipv6hdr, saddr), source->address, 16);
	load_network(skb, offsetof(struct ipv6hdr, nexthdr), &source->protocol, 1);
	if (source->protocol == IPPROTO_FRAGMENT) {
		struct {
			__u8 protocol, zero;
			__u16 offset;
		} fragment = {};
		load_network(skb, transport, &fragment, sizeof(fragment));
		if (!(fragment.offset & swap16(FRAGMENT_OFFSET6)))
			source->protocol = fragment.protocol;
		transport += 8;
	}
	load_network(skb, transport, source->port, 2);
	if (is_fenced(skb, source, has_lease))
		return true;
	// An advertisement's source may differ from its target (RFC 4861, section 4.4).
	return source->protocol == IPPROTO_ICMPV6 && source->port[0] == NEIGHBOUR_ADVERTISEMENT &&
	       load_network(skb, transport + 8, source->address, 16) &&
	       is_fenced(skb, source, has_lease);
}

// Marks a sampled client as served once the host sends it data or a FIN, which no forged segment
// brings about. This overwrites `source`, and overlooks segments with IP options.
INLINE void sample_reply(struct __sk_buff *skb, struct source *source)
{
	const bool is_ipv6 = skb->protocol == swap16(ETH_P_IPV6);
	const __u32 address = source->address[3];
	// The TCP header follows the destination address.
	struct {
		__u32 client;
		__u16 port, client_port;
	} *ends = (void *)source->address;
	const __u32 transport = is_ipv6 ? sizeof(struct ipv6hdr) : sizeof(struct iphdr);
	load_network(skb, transport - 4, ends, sizeof(*ends));
	struct handshake *entry = find_handshake(address, ends->client, &source->prefix_len);
	if (!entry || entry->state != ACKNOWLEDGED || entry->client[3] != ends->client ||
	    entry->port != ends->port || entry->client_port != ends->client_port)
		return;
	__u32 *flags = &source->address[3];
	if (load_network(skb, transport + 12, flags, 4) && *flags & (TCP_FLAG_PSH | TCP_FLAG_FIN))
		entry->state = SERVED;
}

// Counts a frame that the host sends from a floating address.
INLINE void count_reply(struct __sk_buff *skb)
{
	struct source *source = only(&atm_source);
	if (!source)
		return;
	*source = (struct source){ .address[2] = __builtin_bswap32(0xffff) };
	if (skb->protocol == swap16(ETH_P_IP))
		load_network(skb, offsetof(struct iphdr, saddr), &source->address[3], 4);
	else if (skb->protocol == swap16(ETH_P_IPV6))
		load_network(skb, offsetof(struct ipv6hdr, saddr), source->address, 16);
	struct floating *traffic = map_lookup_elem(&atm_floating, source->address);
	if (!traffic)
		return;
	count_frame(skb, &traffic->out);
	sample_reply(skb, source);
}

// Runs at the tc egress hook, even after atmd has exited. While the lease is valid, it drops only
// packets from addresses that other ATMs own. Once the lease has expired, it drops packets from all
// floating addresses.
SEC("classifier") int atm_fence(struct __sk_buff *skb)
{
	struct shared *shared = only(&atm_shared);
	if (!shared)
		return TC_ACT_UNSPEC;
	const bool has_lease = ktime_get_boot_ns() < shared->deadline;
	if ((has_lease && !shared->fence_always) || !names_floating(skb, has_lease)) {
		if (has_lease && shared->roles & FLOATING)
			count_reply(skb);
		return TC_ACT_UNSPEC;
	}
	__sync_fetch_and_add(&shared->dropped, 1);
	return TC_ACT_SHOT;
}
