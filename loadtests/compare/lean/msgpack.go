package main

import "encoding/binary"

// pack appends a value in msgpack. It supports what the requests of sdk.go contain, so a map must be empty.
func pack(out []byte, value any) []byte {
	switch value := value.(type) {
	case uint64:
		if value < 0x80 {
			return append(out, byte(value))
		} else if value < 1<<16 {
			return binary.BigEndian.AppendUint16(append(out, 0xcd), uint16(value))
		}
		return binary.BigEndian.AppendUint64(append(out, 0xcf), value)
	case string:
		return append(append(out, 0xd9, byte(len(value))), value...)
	case []byte:
		return append(binary.BigEndian.AppendUint16(append(out, 0xc5), uint16(len(value))), value...)
	case []any:
		out = binary.BigEndian.AppendUint16(append(out, 0xdc), uint16(len(value)))
		for _, item := range value {
			out = pack(out, item)
		}
		return out
	}
	return append(out, 0x80)
}

// An unpacker holds the msgpack that has not been decoded yet. It supports what the responses to sdk.go contain.
type unpacker []byte

func (u *unpacker) take(count uint64) (taken []byte) {
	taken, *u = (*u)[:count], (*u)[count:]
	return taken
}

func (u *unpacker) integer(size uint64) (value uint64) {
	for _, each := range u.take(size) {
		value = value<<8 | uint64(each)
	}
	return value
}

func (u *unpacker) array(count uint64) []any {
	items := make([]any, count)
	for at := range items {
		items[at] = u.value()
	}
	return items
}

func (u *unpacker) table(count uint64) map[uint64]any {
	items := make(map[uint64]any, count)
	for ; count > 0; count-- {
		key := u.value().(uint64)
		items[key] = u.value()
	}
	return items
}

func (u *unpacker) value() any {
	switch tag := u.integer(1); {
	case tag < 0x80:
		return tag
	case tag < 0x90:
		return u.table(tag - 0x80)
	case tag < 0xa0:
		return u.array(tag - 0x90)
	case tag < 0xc0:
		return string(u.take(tag - 0xa0))
	case tag < 0xc4: // nil, false and true
		return tag == 0xc3
	case tag < 0xc7:
		return u.take(u.integer(1 << (tag - 0xc4)))
	case 0xcc <= tag && tag <= 0xcf:
		return u.integer(1 << (tag - 0xcc))
	case 0xd9 <= tag && tag <= 0xdb:
		return string(u.take(u.integer(1 << (tag - 0xd9))))
	case tag == 0xdc:
		return u.array(u.integer(2))
	case tag == 0xde:
		return u.table(u.integer(2))
	default:
		require(false, "a response has the unsupported msgpack type %#x", tag)
		return nil
	}
}
