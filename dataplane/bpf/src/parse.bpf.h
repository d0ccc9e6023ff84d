// Reads the headers of a frame.

// Keeps `atm_filter` within 20 KiB, which older kernels allow a socket (`net.core.optmem_max`).
#define CALLED static __attribute__((noinline))

HELPER(long, map_update_elem, void *, const void *, const void *, __u64);
HELPER(long, map_delete_elem, void *, const void *);
HELPER(__u64, ktime_get_boot_ns, void);
HELPER(__u32, get_prandom_u32, void);
HELPER(long, tail_call, void *, void *, __u32);
HELPER(long, redirect, __u32, __u64);
HELPER(long, skb_adjust_room, void *, __s32, __u32, __u64);
HELPER(__u64, xdp_get_buff_len, void *);
HELPER(long, xdp_load_bytes, void *, __u32, void *, __u32);
HELPER(long, xdp_store_bytes, void *, __u32, const void *, __u32);
HELPER(long, xdp_adjust_head, void *, int);
HELPER(void *, ringbuf_reserve, void *, __u64, __u64);
HELPER(void, ringbuf_submit, void *, __u64);
HELPER(void, ringbuf_discard, void *, __u64);
HELPER(long, ringbuf_output, void *, const void *, __u64, __u64);
HELPER(__u64, ringbuf_query, void *, __u64);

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

// Returns the length of the transport header, or 0 if user space must handle the packet.
INLINE __u32 parse_transport(struct work *work, const union transport *header, __u32 len)
{
	work->key.ports = header->ports;
	work->changes_state = work->has_syn = work->is_syn = false;
	if (work->key.protocol == IPPROTO_UDP)
		return len >= 8 && swap16(header->udp.len) == len ? 8 : 0;
	const struct tcphdr *tcp = &header->tcp;
	if (work->key.protocol != IPPROTO_TCP || (tcp->syn && (tcp->fin || tcp->rst)))
		return 0;
	work->changes_state = tcp->syn | tcp->fin | tcp->rst;
	work->has_syn = tcp->syn;
	work->is_syn = tcp->syn && !tcp->ack;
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

// Returns whether the fast path can handle this frame of `len` bytes. `segment` is the GSO segment
// size, or 0 if this is not a GSO frame.
INLINE bool parse_frame(struct work *work, void *frame, bool is_xdp, __u32 len, __u32 segment)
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
	const __u32 options = (work->key.is_ipv6 ? 40 : 20) + sizeof(struct tcphdr);
	work->option = 0;
	return !work->has_syn || headers == options ||
	       !(is_xdp ? xdp_load_bytes : skb_load_bytes)(frame, ETH_HLEN + options, &work->option, 4);
}

INLINE bool is_same_address(const __u16 *one, const __u16 *other)
{
	return !((one[0] ^ other[0]) | (one[1] ^ other[1]) | (one[2] ^ other[2]));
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
