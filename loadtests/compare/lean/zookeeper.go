package main

import (
	"encoding/binary"
	"time"
)

// zooKeeperClient creates an ephemeral node for each lock, and deletes it. A connection is a session.
func zooKeeperClient(address string) client {
	const create, remove, allPermissions, ephemeral, anyVersion, nodeExists = 1, 2, 31, 1, -1, -110
	l := dial[int32](address)
	receive := func() []byte { return l.read(int(binary.BigEndian.Uint32(l.read(4)))) }
	// The protocol version, the last zxid, the timeout, the session and its password.
	l.send(juteRecord(0, 0, 0, int(cycleTTL.Milliseconds()), 0, 0, string(make([]byte, 16))))
	receive()
	go l.deliverInOrder(func() int32 { return int32(binary.BigEndian.Uint32(receive()[12:])) })
	return client{acquire: func(name string, _ time.Duration) func() {
		const xid = 1
		code := l.request(juteRecord(xid, create, "/"+name, "", 1, allPermissions, "world", "anyone", ephemeral))
		if code == nodeExists {
			return nil
		}
		require(code == 0, "an acquire failed with the code %d", code)
		return func() { require(l.request(juteRecord(xid, remove, "/"+name, anyVersion)) == 0, "a release failed") }
	}}
}

// juteRecord encodes 32-bit integers and strings as a message with a length.
func juteRecord(fields ...any) []byte {
	out := make([]byte, 4, 128)
	for _, field := range fields {
		switch field := field.(type) {
		case int:
			out = binary.BigEndian.AppendUint32(out, uint32(field))
		case string:
			out = append(binary.BigEndian.AppendUint32(out, uint32(len(field))), field...)
		}
	}
	binary.BigEndian.PutUint32(out, uint32(len(out)-4))
	return out
}
