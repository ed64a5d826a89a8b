// SPDX-License-Identifier: GPL-2.0 OR Apache-2.0 OR MIT
//
// Macros that define BPF maps. Each map is defined in the header of its topic. The loader finds
// maps by name, and some names are also part of a pin path.
#ifndef VIADUCT_MAPS_H
#define VIADUCT_MAPS_H

#include <linux/bpf.h>
#include <bpf/bpf_helpers.h>

#define DEFINE_MAP(name, map_type, capacity, key_type, value_type) \
	struct { \
		__uint(type, map_type); \
		__uint(max_entries, capacity); \
		__type(key, key_type); \
		__type(value, value_type); \
	} name SEC(".maps")

#define DEFINE_MAP_NO_PREALLOC(name, map_type, capacity, key_type, value_type) \
	struct { \
		__uint(type, map_type); \
		__uint(map_flags, BPF_F_NO_PREALLOC); \
		__uint(max_entries, capacity); \
		__type(key, key_type); \
		__type(value, value_type); \
	} name SEC(".maps")

#define DEFINE_ARRAY(name, capacity, value_type) \
	DEFINE_MAP(name, BPF_MAP_TYPE_ARRAY, capacity, __u32, value_type)

#define DEFINE_PERCPU_ARRAY(name, capacity, value_type) \
	DEFINE_MAP(name, BPF_MAP_TYPE_PERCPU_ARRAY, capacity, __u32, value_type)

// Puts a struct that no map has into the BTF, for the check of its layout (layout.rs).
#define EXPORT_STRUCT(name) volatile const struct name exported_##name

// Returns the value of an array that has one entry.
static __always_inline void *lookup_first(void *array)
{
	__u32 zero = 0;

	return bpf_map_lookup_elem(array, &zero);
}

#endif
