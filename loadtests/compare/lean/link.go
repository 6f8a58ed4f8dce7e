package main

import (
	"bufio"
	"io"
	"net"
	"runtime"
	"strings"
	"sync"
)

// A link is a connection that matches responses of type R to the callers that wait for them. It numbers the calls from 1.
type link[R any] struct {
	net.Conn
	in *bufio.Reader
	// beforeWrite may append to out. A protocol with batches encodes them here.
	beforeWrite func()

	sync.Mutex
	out     []byte
	writing bool
	calls   uint32
	waiting map[uint32]chan R
}

func dial[R any](address string) *link[R] {
	conn, err := net.Dial("tcp", address)
	check(err)
	return &link[R]{Conn: conn, in: bufio.NewReader(conn), beforeWrite: func() {}, waiting: map[uint32]chan R{}}
}

// call runs encode with the link locked, sends what it has appended to out, and waits for the response. Like the usual client
// libraries, it sends the requests of all callers that are ready in one write.
func (l *link[R]) call(encode func(number uint32)) R {
	response := make(chan R, 1)
	l.Lock()
	l.calls++
	l.waiting[l.calls] = response
	encode(l.calls)
	if !l.writing {
		if *connections < *callers {
			l.writing = true
			l.Unlock()
			runtime.Gosched()
			l.Lock()
		}
		l.beforeWrite()
		l.send(l.out)
		l.out, l.writing = l.out[:0], false
	}
	l.Unlock()
	return <-response
}

func (l *link[R]) request(message []byte) R {
	return l.call(func(uint32) { l.out = append(l.out, message...) })
}

func (l *link[R]) deliver(number uint32, response R) {
	l.Lock()
	defer l.Unlock()
	require(l.waiting[number] != nil, "a response has no request: %v", response)
	l.waiting[number] <- response
	delete(l.waiting, number)
}

// deliverInOrder serves a protocol that responds in the order of the requests.
func (l *link[R]) deliverInOrder(receive func() R) {
	for number := uint32(1); ; number++ {
		l.deliver(number, receive())
	}
}

func (l *link[R]) send(data []byte) {
	_, err := l.Write(data)
	check(err)
}

func (l *link[R]) read(count int) []byte {
	data := make([]byte, count)
	_, err := io.ReadFull(l.in, data)
	check(err)
	return data
}

func (l *link[R]) readLine() string {
	line, err := l.in.ReadString('\n')
	check(err)
	return strings.TrimSpace(line)
}
