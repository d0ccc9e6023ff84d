// Decapsulates TCP in IPIP at a server's interface, for kernels without an ipip device.

#include <linux/bpf.h>
#include <linux/if_ether.h>
#include <linux/in.h>
#include <linux/ip.h>
#include <linux/pkt_cls.h>

static long (*const adjust_room)(void *, __s32, __u32, __u64) = (void *)BPF_FUNC_skb_adjust_room;

__attribute__((section("classifier"), used)) int decapsulate(struct __sk_buff *skb)
{
	struct iphdr *ip = (void *)(long)skb->data + ETH_HLEN;
	if (skb->protocol != __builtin_bswap16(ETH_P_IP) ||
	    (void *)(ip + 2) > (void *)(long)skb->data_end ||
	    ip[0].protocol != IPPROTO_IPIP || ip[1].protocol != IPPROTO_TCP)
		return TC_ACT_OK;
	long failed = adjust_room(skb, -20, BPF_ADJ_ROOM_MAC, BPF_F_ADJ_ROOM_FIXED_GSO);
	return failed ? TC_ACT_SHOT : TC_ACT_OK;
}
