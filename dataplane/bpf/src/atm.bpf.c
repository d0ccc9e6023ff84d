// The kernel's part of the packet path. Each header has one job, and this file has the programs
// that see a frame first. `make bpf` compiles it.

#include "basics.bpf.h"
#include "maps.bpf.h"
#include "parse.bpf.h"
#include "bindings.bpf.h"
#include "open.bpf.h"
#include "forward.bpf.h"
#include "echo.bpf.h"
#include "guard.bpf.h"
#include "bypass.bpf.h"
#include "gate.bpf.h"
#include "fence.bpf.h"

// Returns how many bytes user space gets of a frame that the kernel does not forward.
INLINE int leave(struct __sk_buff *skb)
{
	if (bypass(skb, true))
		return 0;
	// The pnet port cannot see VLAN tags, so truncate frames from other VLANs to a length that it
	// recognizes.
	return is_other_vlan(skb) ? OTHER_VLAN_LEN : skb->len;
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
	if (!is_bound(skb, work, shared)) {
		if (withhold(skb, work, shared))
			return 0;
		if (work->may_open)
			tail_call(skb, &atm_tail, 0);
		return leave(skb);
	}
	work->taken = skb->len;
	return 0;
}

// Continues `atm_filter` for a packet that may open a connection. Together they would be too large.
SEC("socket") int atm_filter_first(struct __sk_buff *skb)
{
	struct work *work = only(&atm_work);
	volatile struct shared *shared = only(&atm_shared);
	if (!work || !shared || !open_connection(skb, work, shared))
		return leave(skb);
	work->taken = skb->len;
	return 0;
}

INLINE int forward(struct __sk_buff *skb)
{
	const int sent = send_taken(skb);
	return sent == TC_ACT_UNSPEC ? receive_note(skb) : sent;
}

// Runs at the tc ingress hook. Sends the frame that the filter has claimed, and exchanges notes.
SEC("classifier") int atm_forward(struct __sk_buff *skb)
{
	return forward(skb);
}

// Runs the logic of both `atm_filter` and `atm_forward`, for tests. BPF_PROG_TEST_RUN cannot test
// the socket filter directly, because it omits the Ethernet header.
SEC("classifier") int atm_rehearse(struct __sk_buff *skb)
{
	struct work *work = only(&atm_work);
	volatile struct shared *shared = only(&atm_shared);
	if (work && shared && (is_bound(skb, work, shared) || open_connection(skb, work, shared)))
		work->taken = skb->len;
	return forward(skb);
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
	volatile struct shared *shared = only(&atm_shared);
	if (!work || !shared)
		return XDP_PASS;
	work->interface_in = xdp->ingress_ifindex;
	work->is_to_host = work->may_open = false;
	work->is_xdp = true;
	if (!parse_frame(work, xdp, true, xdp_get_buff_len(xdp), 0))
		return XDP_PASS;
	// Only tc can show a first packet to the firewall, or to the voters.
	if (!follow_binding(work, shared) &&
	    (shared->screens || !find_rule(work, shared) || !open_by_hash(work, shared)))
		return XDP_PASS;
	bool failed = false;
	if (work->path.action == NAT)
		failed = work->key.is_ipv6 ? xdp_nat(xdp, work, 40) : xdp_nat(xdp, work, 20);
	else if (work->path.action != DIRECT)
		failed = work->path.action == TUNNEL6 ? xdp_tunnel(xdp, work, 40) : xdp_tunnel(xdp, work, 20);
	if (failed || xdp_store_bytes(xdp, 0, work->out.link, ETH_HLEN)) {
		lose();
		return XDP_DROP;
	}
	count(work);
	return XDP_TX;
}
